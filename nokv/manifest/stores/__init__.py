"""Other stores: their addresses, which run of each store is valid, and how stores join and leave the cluster.

`heartbeats`  Sends and receives the store heartbeats, on which all other modules rely.
`founders`    Lets a new cluster start only when its founding stores have agreed on their data directories.
`lifecycle`   Answers requests to join and leave, and carries them out while this node leads group 0.
`membership`  Keeps the connections of this node up to date, and ends the node when its store has left.
`addresses`   Chooses among several known addresses of a store.
`runs`        Recognises disks that were cloned, or restored from an older image.
`labels`      Keeps the zone, rack and host of each store.
"""
