"""The commit protocol, without sockets and clocks. Clients and workers both drive it.

content            the mutations of a commit, and what they depend on
attempt            one way to send them: timestamps, and where each condition is checked
requests           a request to one region, and the classes of its refusals
refresh_progress   the reads that a commit still has to confirm
machine            the phases of a commit with locks
"""
