"""The public names of each release, in files such as `0.7.txt`. A line has the kind of a name, and the name.

`listing` writes such a list, and `checking` finds the lines that the current package no longer satisfies. Never remove
a line: a program may depend on it. Only the classes that programs get but never import, such as that of `db.cluster`,
may move to another module. Their lines then get the new module.
"""
