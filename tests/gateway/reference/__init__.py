"""Compares the gateway with a real Redis."""
