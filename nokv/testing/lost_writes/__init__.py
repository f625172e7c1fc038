"""Finds lost writes: a test writes while nodes fail, and compares the data with what was acknowledged.

`writers` record every write in the `ledger`, and `audit` is the final check.
"""
