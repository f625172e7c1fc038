"""The process of a Redis gateway (nokv.gateway).

`service` checks its settings and runs it. `__main__` is the child process of `nokv-node start --redis`.
"""
