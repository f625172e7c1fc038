"""Access permissions: who may send which request, and what a reply may reveal. All modules are pure.

- `rights`    what a user may do: sets of keys, monitoring, administration
- `policy`    users and roles in the cluster records, and the rules for changing them
- `requests`  the right that each kind of request needs
- `hiding`    removes the keys that a user may not read from replies
- `draining`  the writes that a full quota or disk accepts
- `quotas`    the limits of roles for requests and bytes, and the load of each user
- `rates`     token buckets, and the order in which throttled calls may retry
- `shares`    divides limited resources, such as places for waiting requests, between users

The messages are in `nokv.proto.access`. Routers apply the rules (`nokv.router.guard`), and the manifest process manages
the records (`nokv.manifest.group_zero.access`).
"""
