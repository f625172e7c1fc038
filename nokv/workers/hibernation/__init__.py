"""Hibernation of idle replicas, and the heartbeats that one worker sends for all its Raft groups.

hibernation.py        decides when a replica hibernates and wakes up, and explains why this is safe; read it first
store_heartbeats.py   sends the heartbeats, and notices silent workers and lost WAKE messages
"""
