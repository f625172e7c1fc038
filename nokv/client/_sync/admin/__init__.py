# Generated from _async/admin/__init__.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Calls that manage the cluster: status, regions, rights and the data format."""
