"""The policies that Admission (admission.py) asks about a request, after the checks that all requests share.

space.py           whether the disks have space for a write
timestamps.py      whether the oracle has issued the timestamps of a request, and whether a write needs a new one
contention.py      how a write gets along with other users of its keys: throttle, reservations, leases and order
incoming_write.py  the record of a write that the policies get
"""
