"""Runs a cluster or clients with any version of NoKV: `PYTHON version_process.py ROLE SPEC`.

PYTHON is the interpreter of an environment with that version, which may be older or newer than this checkout. The load
program always comes from this checkout, so that all versions get the same work.

`cluster` starts the nodes, fills them, prints a `Serving` as JSON, and stops when its standard input is closed.
`client` is the program nokv/cli/bench/load.py, and `python-clients` is python_clients.py.
`watch-search` is ops/bench/watch_search/cases.py, which has both a cluster and its clients.
"""

import importlib.util
import inspect
import sys
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

CHECKOUT = Path(__file__).resolve().parents[3]
FILL_BATCH = 500
CLIENTS = {
    "client": "nokv.cli.bench.load",
    "python-clients": "ops.bench.systems.python_clients",
    "watch-search": "ops.bench.watch_search.cases",
}


class ClusterSpec(Struct, frozen=True):
    """The cluster to start."""

    folder: str
    layout: dict[str, Any]
    """The fields of a `Layout`, whose module can only be imported after `use_from_checkout`."""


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


def write_keys(db: Any, keys: int, value_bytes: int) -> None:
    """Write the keys in key order, because in a large store each random key would change a page of its own."""
    from nokv.testing.lost_writes.writers import key_of

    pairs = ((key, bytes(value_bytes)) for key in sorted(map(key_of, range(keys))))
    if hasattr(db, "loader"):
        db.loader(pairs).run()
    else:  # an older version
        while batch := dict(islice(pairs, FILL_BATCH)):
            db.put_many(batch)


def serve(spec: ClusterSpec) -> None:
    """Run a cluster until standard input is closed."""
    import nokv
    from nokv.testing.cluster import LocalCluster
    from ops.bench.comparison.cases import Layout

    layout = Layout(**spec.layout)
    # One region is the start of a cluster with default settings. Older versions have a fixed layout by default.
    can_choose = "fixed_layout" in inspect.signature(LocalCluster).parameters
    fixed: dict[str, Any] = {"fixed_layout": layout.regions > 1} if can_choose else {}
    folder = Path(spec.folder)
    regions = 1 if layout.application else layout.regions  # tables are cut after they are filled
    with LocalCluster(layout.nodes, layout.workers, regions=regions, data_dir=folder, **fixed) as cluster:
        with nokv.Client(cluster.url, timeout=30.0) as db:
            if layout.application:
                importlib.import_module("ops.bench.calls.nokv_shop").fill(db, layout)
            else:
                write_keys(db, layout.keys, layout.value_bytes)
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
    use_from_checkout("ops.bench")
    role = sys.argv.pop(1)
    if role == "cluster":
        serve(msgspec.json.decode(sys.argv[1], type=ClusterSpec))
        return 0
    use_from_checkout("nokv.cli.bench")
    code: int = importlib.import_module(CLIENTS[role]).main()
    return code


if __name__ == "__main__":
    sys.exit(main())
