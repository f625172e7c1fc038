"""Programs that measure NoKV on this machine: against other systems, against its other versions, and in special states.

`compare_etcd`, `compare_postgres` and `compare_versions` measure `cases` in interleaved `rounds`. Each system that they
compare is a `Peer`: `nokv_peer`, `etcd_peer` or `postgres_peer`. `python_clients` repeats the same `calls` on all of
them. `results` has medians and ratios. `published` measures and renders the results in the manual.
"""
