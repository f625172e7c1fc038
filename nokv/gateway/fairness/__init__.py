"""Divides the gateway between its users and connections. `ops/bench/gateway/gateway_neighbours.py` measures the result.

share          what one connection uses, and when its commands may start
turns          the time of the one thread: small commands go first, and bulk work takes turns
window         limits a user's bulk work in the cluster while others are active
pools          connections, memory and requests in flight, of which no user can take all
"""
