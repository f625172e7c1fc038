"""Calls that manage the cluster: status, regions, permissions and the data format."""
