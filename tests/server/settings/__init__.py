"""Tests of nokv.settings."""
