"""Measures what stored, deleted and overwritten keys cost."""
