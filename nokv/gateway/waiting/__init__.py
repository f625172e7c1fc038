"""Connections that wait for the commits of other clients, on this gateway or another one.

blocking   repeats a blocking command until it has a result
waiters    the blocked commands of each key, and which of them a change wakes
changes    learns of the changes of these keys from the cluster
channels   publish/subscribe: writes messages to the store, and delivers them to subscribers
"""
