"""Computes the settings of `nokv.config` from their sources. The supervisor uses this package for the settings of a
node (nokv.node.settings), and the manifest process for those of the cluster.

    units.py               the syntax of durations and sizes, which the options of commands share
    values.py              settings by dotted path, and their conversion from text
    descriptions.py        the meaning of each setting, and the settings that an operator needs
    useful_ranges.py       warnings about values that are probably not meant
    dependent_defaults.py  defaults that follow other settings
    cluster.py             settings that are stored in the control plane
"""
