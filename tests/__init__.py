"""The tests of a package are in the folder with its name, such as tests/client for nokv.client. Other folders:

- `server`        the packages that run inside a node, such as tests/server/raft for nokv.raft
- `processes`     real clusters under faults and load
- `sim`           whole clusters on virtual time
- `docs`, `ops`   examples and links of the documentation, deployment files and packages

`client/conformance` checks that all kinds of clients give the same results, and `client/frameworks` has programs that
use web frameworks and task queues. `test_layers.py` checks the import rules. `soak.py` runs long tests with new seeds.
"""
