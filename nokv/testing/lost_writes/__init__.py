"""Finds lost writes: a test writes while nodes fail, and compares the data with what was acknowledged.

`writers` record every write in the `ledger`. `readers` look for outdated answers meanwhile, and `progress` measures
pauses. `audit` is the final check. `transfers` finds the losses that the report of a recovery does not name.
"""
