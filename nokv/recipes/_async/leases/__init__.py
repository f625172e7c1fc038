"""Holds a lease, or waits in line for one. Locks, registrations and the claims of jobs are leases."""
