"""The commands of `nokv table` that read and write records.

lookups   turns arguments into ranges of keys, and reads their records
listing   `get` and `find`
program   the table object that `--app` names
edits     `put` and `delete`
"""
