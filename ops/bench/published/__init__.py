"""The published results: `measure` runs the `parts` and writes docs/performance.json, and `render` writes the tables of
the manual from that file. `run` describes the file and its rules, and `conditions` observes code and machine.
`sizing` calculates with the results, and the other modules show them.
"""
