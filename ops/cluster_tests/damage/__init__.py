"""Damages the files of one node in many ways, and checks the answers and the repair.

- `faults`  the kinds of damage
- `run`     the program
"""
