"""Programs that measure NoKV on this machine: against etcd, against other versions of itself, and in special states.

`compare_etcd` and `compare_versions` measure `cases` in interleaved `rounds`. Each system that they compare is a
`Peer`: `nokv_peer` or `etcd_peer`. `python_clients` sends single puts and gets to both. `results` has medians and
ratios. `published` measures and renders the results in the manual.
"""
