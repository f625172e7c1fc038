"""Moves of replicas between the workers of one node. Nothing is copied from other nodes.

`worker_moves` moves single replicas while the node runs. `rehoming` moves them before a start, when the number of
workers has changed: `placement` decides where they go, and `rehoming_main` is the process that does it. In both cases a
checkpoint of the catalog decides which worker has the replica. The copying is in `nokv.workers.region_changes.moves`.
"""
