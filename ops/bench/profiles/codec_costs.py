"""The CPU time that `Json` needs to encode a record with four fields, including the check that it loses no data.

Usage: `python ops/bench/profiles/codec_costs.py`. It needs pydantic, and no node.
"""

import dataclasses
import time
import timeit
from functools import partial

import msgspec
import pydantic

import nokv

FIELDS = {"id": 1, "email": "ada@example.com", "city": "London", "age": 36}
CALLS = 3000


def main() -> None:
    """Print the time of the fastest of several rounds for each kind of record."""
    types = [(name, type(value)) for name, value in FIELDS.items()]
    kinds = {
        "dict": dict,
        "Struct": msgspec.defstruct("User", types),
        "dataclass": dataclasses.make_dataclass("User", types),
        "pydantic": pydantic.create_model("User", **{name: (kind, ...) for name, kind in types}),
    }
    for name, kind in kinds.items():
        encode = partial(nokv.Json(kind).encode, kind(**FIELDS))
        seconds = min(timeit.repeat(encode, number=CALLS, repeat=9, timer=time.process_time))
        print(f"{name:10}{seconds / CALLS * 1e6:6.1f} µs")


if __name__ == "__main__":
    main()
