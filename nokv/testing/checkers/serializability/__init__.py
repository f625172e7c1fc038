"""Checks that transactions are strictly serializable: they behave as if they ran one after the other, in an order that
agrees with real time. This holds if their dependencies have no cycle (Adya, 1999).

`lists` and `ranges` derive the dependencies from the values that clients have read, without timestamps or any other
knowledge of the store. `cycles` searches these dependencies for cycles. `outdated` checks the transactions that must
not commit.
"""
