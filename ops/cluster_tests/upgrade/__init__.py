"""A rolling upgrade from the last release: `rolling` is the program, and `client` its load in either version."""
