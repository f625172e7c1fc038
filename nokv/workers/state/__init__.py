"""What a replica stores in the engine, and how log entries change it. These modules know nothing about Raft's roles.

state_machine    applies commands and answers reads
stored_state     the records that describe a replica
merge_entries    applies the entries of a merge
move_record      describes data that belong to no replica of this worker
garbage_map      the keys that have old versions
undecided        lets reads pass the locks of a long commit
claim_replies    the latest replies to claims of jobs
short_reader     stops a read before a long value
apply_cost       estimates how long an entry takes to apply
"""
