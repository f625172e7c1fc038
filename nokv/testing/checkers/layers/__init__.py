"""Checks the promises of the layers above the client: tables, queues and locks. The checkers know only the calls and
results of the public API, so they do not depend on the keys or requests that a layer uses.
"""
