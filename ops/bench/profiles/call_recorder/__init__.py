"""Records the calls of Python functions in the processes of a node, which have this directory in PYTHONPATH."""
