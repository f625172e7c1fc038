"""The tests of a package are in the folder with its name: tests/server/raft for nokv.raft, for example. Other folders:

- `processes`     real clusters under faults and load
- `sim`           whole clusters on virtual time
- `conformance`   all kinds of clients give the same results
- `docs`, `ops`   examples and links of the documentation, deployment files and packages
- `frameworks`    programs that use web frameworks and task queues

`test_layers.py` checks the import rules. `soak.py` runs long tests with new seeds.
"""
