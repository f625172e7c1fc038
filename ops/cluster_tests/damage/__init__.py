"""Damages the files of one node in many ways, and checks the answers and the repair.

- `faults`      the kinds of damage
- `run`         the program, and its rounds on three nodes
- `unrepaired`  the rounds on clusters that cannot repair the damage
- `probes`      the requests of these rounds
- `saved`       compares a backup of damaged directories with a dict
"""
