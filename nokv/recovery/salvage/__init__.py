"""Finds the data that damaged directories of stopped nodes still have, for `backup --data-dir --skip-damaged`. A
recovery must not use it, because a salvaged log may lack entries and votes.

Each key has one of three states:

- *intact*: the result has its newest acknowledged value, or rightly lacks the key.
- *doubtful*: the result may have an older value, or lack the key.
- *missing*: no directory has a readable state of the key.

Files:

    key_ranges      a set of key ranges
    parts           opens the database and the log of one process, and skips their damage
    losses          the keys that one store has lost, and the writes that cannot be replayed because of them
    store           replays and surveys one store
    sources         chooses the store for each key, and decides the locks
"""
