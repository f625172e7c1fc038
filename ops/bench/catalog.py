"""`./run bench --list`: every benchmark with the question that it answers.

A benchmark of one part of a node lies beside the tests of that part, because it uses their builders. A benchmark that
damages a real cluster lies in `ops.cluster_tests`.
"""

from typing import Final

BENCHMARKS: Final = {
    "Comparisons": {
        "./run bench --compare postgres": "How do the calls of an application compare with PostgreSQL?",
        "./run bench --compare etcd": "How do puts and gets compare with etcd?",
        "./run bench --compare django": "How do the tasks of Django compare with django-tasks-db and Celery?",
        "./run bench --compare versions": "Is one checkout or interpreter faster than another?",
        "ops.bench.gateway.compare_redis": "How does the gateway compare with a Redis that syncs every write?",
        "./run bench --publish": "What are the results of the manual for this commit?",
    },
    "Calls": {
        "./run bench": "What throughput and latency does a running cluster have?",
        "ops.bench.scaling.transactions": "What do serializable transactions and `tx.add` on one key cost?",
        "ops.bench.scaling.contention": "Do many processes that write the same keys all get their turn?",
        "ops.bench.scaling.neighbours": "How much does a batch job delay another client?",
        "ops.bench.overload": "How many calls succeed if far too many start at once?",
        "ops.bench.lasting_overload": "How many calls succeed if too many arrive for a minute?",
        "ops.cluster_tests access-cost": "What does the check of permissions cost?",
    },
    "Tables and queues": {
        "ops.bench.bulk": "What do a load, a count, an index build and a drop cost for each record?",
        "ops.bench.table_changes": "What do `plan`, `create` and `migrate` of a release cost?",
        "ops.bench.table_files": "What do `nokv table import` and `export` cost?",
        "ops.bench.scaling.local_inserts": "What do more regions add to an insert with local indexes?",
        "ops.cluster_tests index-build": "How much does the build of an index disturb writers?",
        "ops.bench.scaling.queue_costs steady": "Does a queue keep its throughput for 30 minutes?",
        "ops.bench.scaling.queue_costs cuts": "What does a job cost with a region boundary inside its queue?",
        "ops.bench.scaling.queue_costs waiting": "What do a million waiting jobs add to a lookup and a claim?",
        "ops.bench.scaling.queue_costs outcomes": "What do a million kept outcomes add to a lookup and a claim?",
        "ops.bench.scaling.queue_costs lanes": "What do delayed jobs in all priorities add to a job?",
        "ops.bench.scaling.queue_costs scrape": "What do the metrics of a queue with a million jobs cost?",
    },
    "Workers, nodes and regions": {
        "ops.bench.scaling.workers": "How many times as many calls do eight workers serve as one?",
        "ops.bench.scaling.schedulers": "How soon do the schedulers spread a table over the workers?",
        "ops.bench.scaling.replicated 3:1:3 3:4:12": "What do more workers and nodes gain with three replicas?",
        "ops.bench.scaling.changing_nodes": "What happens to the throughput when a node starves, or nodes join?",
        "ops.bench.scaling.many_regions": "What do many regions cost a busy cluster?",
        "ops.cluster_tests idle-cost": "What do many regions cost an idle cluster?",
        "ops.cluster_tests split-pauses": "How long do writes wait for a split?",
        "ops.cluster_tests crashes": "How soon do regions accept writes after a kill?",
        "ops.cluster_tests zone-loss": "How soon do regions accept writes after the loss of a zone?",
    },
    "Stored data": {
        "ops.bench.proven_size": "What does each task of an operator cost with millions of records?",
        "ops.bench.storage.movement": "What do a copy, a scrub, a backup and a restore cost?",
        "ops.bench.storage.data_costs": "How much time, disk space and memory does a load need?",
        "ops.bench.scrub": "How much does a scrub delay small calls?",
        "ops.bench.storage.overwrites": "Does garbage collection keep up with overwrites?",
        "ops.bench.storage.deleted_keys": "How much do deleted keys slow a scan down?",
    },
    "Watches": {
        "ops.cluster_tests watch-cost": "How soon do changes reach a watch, and what does it cost the nodes?",
        "ops.bench.scaling.watch_scaling": "Does a change cost more with a larger backlog or more watches?",
        "ops.bench.watch_search": "What does the start of a watch cost among millions of keys?",
    },
    "Redis gateway": {
        "ops.bench.gateway.gateway_neighbours": "How much do busy connections delay the others?",
        "ops.bench.gateway.redis_sizes": "Is a command on one element slower in a large collection?",
        "ops.bench.gateway.copy_redis": "How long does the copy of a Redis take?",
        "ops.redis_programs.backlogs": "How much does the clearing of a backlog delay other commands?",
        "ops.redis_programs.silence": "How long do Sentinel clients pause if a machine falls silent?",
    },
    "Profiles": {
        "ops.bench.profiles.hot_functions put-8c-8r": "Which functions take the CPU time? It needs py-spy.",
        "ops.bench.profiles.path_length": "How many Python functions does an operation call in each process?",
        "ops.bench.profiles.codec_costs": "What does the encoding of a record cost?",
    },
    "Parts of a node": {
        "./run bench raft": "How much CPU time does the Raft core need?",
        "tests.server.router.bench": "How much CPU time does the router need?",
        "tests.server.storage.bench": "What do the log and the engine cost on this disk?",
        "tests.server.manifest.bench": "What does a large cluster cost the leader of the control plane?",
        "tests.server.workers.transport.silent_names": "Does a silent name server delay other connections?",
    },
}
"""By subject, the question of each command. A command without `./run` has the arguments of `python -m`."""


def command_of(entry: str) -> str:
    """The command line of an entry."""
    return entry if entry.startswith("./run") else f"python -m {entry}"


def main() -> None:
    """Print the list."""
    print("Activate .venv for the commands that begin with python. A program's --help explains its method.")
    for subject, questions in BENCHMARKS.items():
        print(f"\n{subject}")
        for entry, question in questions.items():
            print(f"  {command_of(entry):<54} {question}")


if __name__ == "__main__":
    main()
