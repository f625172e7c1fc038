"""`nokv-node doctor`: finds problems of a machine, a running cluster or a stopped node's data, and names commands that
help.

Collecting and checking are separate. The modules `host_facts`, `cluster_facts` and `data_facts` read the machine, ask
the nodes and read the disk. The checks, in the modules whose names end in `_checks`, are pure functions from facts
to findings. So the checks can be tested with invented facts that no test machine has. The collecting modules are tested
by injecting real faults.

A finding is one line with one of these levels, the name of the check, and commands:

    ok       checked and fine
    warn     it works, but slower or less safely than it should
    fail     broken or about to break; the exit code is 3
    unknown  it could not be checked, with the reason; the exit code is 3 with --strict, or for the probe of the disk

- The doctor changes nothing in a node or on a disk, except for a small test file if that is allowed. It prints
  commands but runs none.
- A check that cannot be made produces an "unknown" finding. It is never reported as fine or left out.
"""
