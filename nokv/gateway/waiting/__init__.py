"""Connections that wait for the commits of other clients, on this gateway or another one.

waiters    the blocked commands of each key, and which of them a change wakes
changes    learns of the changes of these keys from the cluster
handovers  delays a stop until workers have recorded the jobs that they have just taken
channels   publish/subscribe: writes messages to the store, and delivers them to subscribers
"""
