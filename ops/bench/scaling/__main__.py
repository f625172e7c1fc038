"""`python -m ops.bench.scaling` runs `workers`. Python prefers this package to the link `scaling.py` beside it."""

import runpy

if __name__ == "__main__":
    runpy.run_module("ops.bench.scaling.workers", run_name="__main__", alter_sys=True)
