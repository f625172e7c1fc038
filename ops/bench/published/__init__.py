"""The published results: `measure` writes them to docs/performance.json, and `render` writes the tables of the
manual from that file. `run` describes the file, `tables` shows the results, and `sizing` calculates with them.
"""
