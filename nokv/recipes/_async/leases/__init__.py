"""Holds a lease, or waits in line for one. Locks, registrations and the claims of jobs are leases.

The parts that send no requests, such as the stored form of leases and locks, are in recipes/leases/.
"""
