"""Tests the consistency of NoKV: `workloads` record what clients see, and `checkers` search these histories for
anomalies. The simulator (`tests/sim`) and the tests of real clusters (`ops/cluster_tests`) use both.
"""
