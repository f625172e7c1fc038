"""Tests of nokv.django."""
