"""Workloads of the layers above the client: a table, a queue and locks. They use the public API, and the documented
layout of keys to split regions inside a layer. `ops.cluster_tests.checks` judges their histories.
"""
