"""A cluster grows from one node to four, with much data and under a steady load. `joins` is the program."""
