"""Measures what more clients, regions and watches cost."""
