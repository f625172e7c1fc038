"""Decides whether a release of a program may use a table. `_async/trials.py` runs these steps in this order:

release        the release beside the stored table: its new indexes, and what `create` must read
dry_run        tries the release on each stored record
trial          judges the findings, and adds the release to the history

declaration    the next definition, from what a program declares
compatibility  the rules that decide whether two record types can run side by side
"""
