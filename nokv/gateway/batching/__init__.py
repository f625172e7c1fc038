"""Executes the commands that wait for the same keys together, in one transaction. So a busy key takes one commit for
all waiting commands instead of one for each, and the commands of one gateway seldom conflict.

draining       decides which commands may use the reserve of a full quota or disk
jobs           what one connection executes at a time: a command, a part of a pipeline, a MULTI block or a script
queues         decides which jobs form a batch, and when the batch starts
transactions   runs a batch, and gives each job its result or its own error
"""
