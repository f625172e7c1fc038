"""Calls that manage the cluster: status, regions, rights and the data format."""
