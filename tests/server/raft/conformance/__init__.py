"""Runs scripts of Raft scenarios and compares their output with the expected output in the scripts, byte for byte.

A script is a list of blocks: comments, a command line, input lines, `----`, and the expected output up to an empty
line. `quorum` and `confchange` scripts call pure functions. `interaction` scripts drive whole nodes step by step.
"""
