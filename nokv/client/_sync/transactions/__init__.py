# Generated from _async/transactions/__init__.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Transactions: their attempts, snapshots and commits, and the locks, reservations and leases that they meet."""
