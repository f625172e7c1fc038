"""The published results: `measure` writes one run to docs/performance.json, and `render` writes the tables of the
manual from that file. `run` describes the file, and `tables` what the manual shows of it.
"""
