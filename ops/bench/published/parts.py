"""The parts of the published results, and the program that measures each.

Without the proven size, the parts take about 2.5 hours on two slow cores.
"""

from pathlib import Path
from typing import Final

DATA: Final = Path("/tmp")
"""`LocalCluster` keeps its data below this directory, so the comparisons do too."""
COMPARISON: Final = f"--json --dir {DATA} --rounds 3 --seconds 3 --warmup 0.3"
PARTS: Final = {
    # The cases with eight regions are compared with those on one node, so they share their rounds.
    "application-1": f"ops.bench.comparison.compare_postgres --cases '*-1n,*-8r*' --orm {COMPARISON}",
    "application-3": f"ops.bench.comparison.compare_postgres --cases '*-3n' --orm {COMPARISON}",
    "etcd-1": f"ops.bench.comparison.compare_etcd --cases '*b-1r,put-8c-1r,get-8c-1r' {COMPARISON}",
    # With one size of values, the cases with many keys need no clusters of their own.
    "etcd-8": "ops.bench.comparison.compare_etcd --cases '*-16b-8r,put-8c-8r,get-8c-8r,txn-1c-8r,scan,*-many' "
    "--value 128 "
    f"--etcd-load python {COMPARISON}",
    # `measure` adds the compiled modules to these two parts.
    "compiled-postgres": "ops.bench.comparison.compare_postgres --cases "
    f"'get-8?-1n,insert-8?-1n,update-8c-1n,job-8c-1n' {COMPARISON}",
    "compiled-etcd": f"ops.bench.comparison.compare_etcd --cases 'put-8c-?r,get-8c-?r' --etcd-load python {COMPARISON}",
    "redis": "ops.bench.gateway.compare_redis --json --rounds 3 --seconds 2",
    "django": "ops.bench.comparison.compare_django",
    "workers": "ops.bench.scaling.workers --json --own-clients --between 2 --between 4 --rounds 3 --seconds 3 "
    "owned-get owned-find owned owned-update global jobs owned-job",
    "schedulers": "ops.bench.scaling.schedulers",
    "replicated": "ops.bench.scaling.replicated --json --rounds 3 --load owned 3:1:3 3:4:12 6:1:6",
    "busy-regions": "ops.bench.scaling.replicated --json --rounds 3 --share 0.35 --load put --load owned 3:1:1 3:1:48",
    "changing-nodes": "ops.bench.scaling.changing_nodes",
    "bulk": "ops.bench.bulk",
    "movement": "ops.bench.storage.movement",
    "movement-postgres": "ops.bench.storage.movement --postgres",
    "table-files": "ops.bench.table_files --records 500000 --rounds 3",
    "batch-jobs": "ops.bench.scaling.neighbours --json --rounds 3",
    "table-changes": "ops.bench.table_changes --json --rounds 3 --records 20000",
    "overload": "ops.bench.overload --json update --factors 10",
    "data": "ops.bench.storage.data_costs --megabytes 100",
    "control-plane": "tests.server.manifest.bench --json 100x2000 100x20000",
    "idle": "ops.cluster_tests idle-cost --settle 10 --rounds 3 --seconds 2",
    "contention": "ops.bench.scaling.contention --json --processes 16 --rounds 3 --seconds 3",
    "many-regions": "ops.bench.scaling.many_regions --regions 8 1000 --keys 20000 --rounds 3 --seconds 3 --warmup 0.5",
    "crash-all": "ops.cluster_tests crashes --kill all --rounds 3",
    "crash-one": "ops.cluster_tests crashes --kill child --rounds 3",
    "zone-loss": "ops.cluster_tests zone-loss --losses 4 --seconds 1",
    "watches": "ops.cluster_tests watch-cost --parts puts --rounds 3 --seconds 3",
    # `measure` adds the number of records. This part is the last one, so that a time limit ends no other part.
    "proven-size": "ops.bench.proven_size --sample-s inf --logs build/published/proven-size",
}
"""The arguments of `python -m` for each part, in the order of the run."""
RETIRED: Final = {"versions": "./run bench --compare versions"}
"""The parts that released command lines may still name, and the command that measures each."""
PROVEN_RECORDS: Final = 50_000_000
PROVEN_DISK_BYTES: Final = 500
"""The disk space that the proven size needs for each record, for two nodes, their logs and a backup."""
SINGLE_ROUND: Final = {"proven-size"}
"""The parts that take too long for several rounds."""
UNRECORDED: Final[dict[str, set[str]]] = {}
"""By release, the parts that were added after its run. Their blocks keep their text until the next release's run."""
WITH_ROOT: Final = {"workers", "schedulers", "replicated", "busy-regions", "changing-nodes"}
"""The parts that limit workers by control groups."""
WITH_POSTGRES: Final = {"application-1", "application-3", "compiled-postgres", "bulk", "movement-postgres", "django"}
WITH_ORM: Final = {"application-1", "application-3"}
WITH_ETCD: Final = {"etcd-1", "etcd-8", "compiled-etcd"}
WITH_COMPILED: Final = {"compiled-postgres", "compiled-etcd"}
"""The parts that need these systems, or compiled modules."""
