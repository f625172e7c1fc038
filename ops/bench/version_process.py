"""Runs a cluster or clients with any version of NoKV: `PYTHON version_process.py ROLE SPEC`.

PYTHON is the interpreter of an environment with that version, which may be older or newer than this checkout. The load
program always comes from this checkout, so that all versions get the same work.

`cluster` starts three nodes, fills them, prints a `Serving` as JSON, and stops when its standard input is closed.
`client` is the program nokv/cli/bench/load.py, and `python-clients` is python_clients.py.
"""

import importlib.util
import inspect
import sys
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

CHECKOUT = Path(__file__).resolve().parents[2]
FILL_BATCH = 500
CLIENTS = {"client": "nokv.cli.bench.load", "python-clients": "ops.bench.python_clients"}


class ClusterSpec(Struct, frozen=True):
    """The cluster to start, and the keys that it gets."""

    folder: str
    regions: int
    workers: int
    keys: int
    value_bytes: int


class Serving(Struct, frozen=True):
    """A cluster that serves. `processes` has the process ids by kind."""

    url: str
    version: str
    processes: dict[str, list[int]]


def use_from_checkout(package: str) -> None:
    """Import a package from this checkout, whatever the environment has in its place."""
    folder = CHECKOUT.joinpath(*package.split("."))
    spec = importlib.util.spec_from_file_location(
        package, folder / "__init__.py", submodule_search_locations=[str(folder)]
    )
    assert spec is not None
    assert spec.loader is not None
    sys.modules[package] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)


def serve(spec: ClusterSpec) -> None:
    """Run a cluster until standard input is closed."""
    import nokv
    from nokv.testing.cluster import LocalCluster
    from nokv.testing.lost_writes.writers import key_of

    # One region is the start of a cluster with default settings. Older versions have a fixed layout by default.
    can_choose = "fixed_layout" in inspect.signature(LocalCluster).parameters
    layout: dict[str, Any] = {"fixed_layout": spec.regions > 1} if can_choose else {}
    with LocalCluster(3, spec.workers, regions=spec.regions, data_dir=Path(spec.folder), **layout) as cluster:
        with nokv.Client(cluster.url, timeout=30.0) as db:
            # In key order, because in a large store each random key would change a page of its own.
            pairs = ((key, bytes(spec.value_bytes)) for key in sorted(map(key_of, range(spec.keys))))
            if hasattr(db, "loader"):
                db.loader(pairs).run()
            else:  # an older version
                while batch := dict(islice(pairs, FILL_BATCH)):
                    db.put_many(batch)
        processes = {
            kind: [process.pid for node in cluster.nodes for process in node.children(kind)]
            for kind in ("router", "worker", "manifest")
        }
        processes["supervisor"] = [node.pid for node in cluster.nodes]
        print(msgspec.json.encode(Serving(cluster.url, nokv.__version__, processes)).decode(), flush=True)
        sys.stdin.read()


def main() -> int:
    """Run what the arguments say."""
    use_from_checkout("nokv.testing.lost_writes")
    role = sys.argv.pop(1)
    if role == "cluster":
        serve(msgspec.json.decode(sys.argv[1], type=ClusterSpec))
        return 0
    use_from_checkout("nokv.cli.bench")
    use_from_checkout("ops.bench")
    code: int = importlib.import_module(CLIENTS[role]).main()
    return code


if __name__ == "__main__":
    sys.exit(main())
