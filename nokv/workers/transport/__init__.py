"""Sends messages to other stores: decides when each Raft message is sent, and manages the connections.

Messages from other stores arrive at a router, which forwards them to the workers. `process_links` has a worker's links
to the routers and the manifest of its node.
"""
