"""Other stores: their addresses, which run of each store is valid, and how stores join and leave the cluster.

`lifecycle` answers requests to join and leave, and carries them out while this node leads group 0. `membership` keeps
the connections of this node up to date, and ends the node when its store has left. `addresses` chooses among several
known addresses of a store. `runs` recognises disks that were cloned, or restored from an older image.
`heartbeats` sends and receives the store heartbeats, on which all these modules rely.
"""
