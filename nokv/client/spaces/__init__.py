"""Encodes the keys and values of spaces, which are typed views of the keys with one prefix."""
