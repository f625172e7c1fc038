"""Copies a running Redis into a gateway, and compares the two. It only reads the source, and needs redis-py.

servers   the connections, which send the commands for many keys in one pipeline
values    reads a collection in parts, each with the commands that write it and compare it
copier    a run: writes the keys that differ, and then compares all keys
"""
