"""What the API reference contains, and in which order. A public name that is missing here fails the build."""

from typing import Final, NamedTuple

PUBLIC_MODULES: Final = ("nokv", "nokv.recipes", "nokv.testing", "nokv.otel", "nokv.testing.pytest_plugin")


class Page(NamedTuple):
    """A page. `names` are public names, or dotted paths of classes that programs get but do not import.

    The twin for asyncio follows its class by itself.
    """

    title: str
    subject: str
    guide: str
    names: str


PAGES: Final = {
    "client": Page(
        "Client",
        "connect, read, write, scan and watch",
        "[Python client](../../python-client.md)",
        """Client Scan KV CasResult Snapshot Watch Change Loader deadline low_priority draining Duration ClientConfig
        nokv.client.limits.Limits""",
    ),
    "transactions": Page(
        "Transactions",
        "read and write several keys together, and repeat after a conflict",
        "[Transactions](../../transactions.md)",
        """Txn transactional transactional_async Attempts nokv.client._sync.transactions.attempts.Attempt TxnScan
        Isolation TxnStatus""",
    ),
    "spaces": Page(
        "Spaces and codecs",
        "typed keys and values below a prefix",
        "[Python client](../../python-client.md)",
        "Space SpaceCas Json Msgpack Utf8 Int Counter Tuple Raw Codec",
    ),
    "tables": Page(
        "Tables",
        "records, indexes, queries and migrations",
        "[Tables](../../tables.md)",
        """Table Index Selection AnyOf Page UNCHANGED Unchanged Migration Rename TablePlan TableJob BuildProgress
        CheckReport Difference""",
    ),
    "recipes": Page(
        "Recipes",
        "queues of jobs, locks, elections, registries and local copies",
        "[Recipes](../../recipes.md)",
        "Queue Job nokv.recipes._sync.job.Jobs DeadJob QueuedJob JobAttempt QueueStats Schedule work async_work "
        "QueueCollector Lock Election Registration CachedSpace",
    ),
    "testing": Page(
        "Testing",
        "pytest fixtures, a store in memory, and real nodes with faults",
        "[Testing](../../testing.md)",
        """nokv_memory nokv_store nokv_clock nokv_time nokv_redirect nokv_cluster nokv_session_cluster
        MemoryClient MemoryStore ManualClock redirected Harness LocalCluster LocalNode""",
    ),
    "hooks": Page(
        "Hooks and tracing",
        "observe the calls of a client",
        "[Monitoring](../../operate/monitoring.md)",
        "SlowCallLog Tracing Observer Hooks Call",
    ),
    "cluster": Page(
        "Administration",
        "`db.cluster`, `db.access` and `db.locks`: nodes, regions, settings, users and locks",
        "[Scaling](../../operate/scaling.md), [Access control](../../operate/access.md)",
        """nokv.client._sync.admin.cluster.Cluster ClusterStatus NodeView nokv.client._sync.admin.access.Access
        nokv.client._sync.transactions.locks.Locks""",
    ),
    "errors": Page(
        "Exceptions",
        "the classes of errors and their fields",
        "[Errors](../errors.md)",
        """NokvError UsageError ClientClosedError ClientForkedError TxnClosedError WrongThreadError WrongTypeError
        CodecError LimitError AlreadyExistsError BoundsError TransientError ConflictError LockedError BusyError
        UnreachableError ConnectError AuthError UnavailableError TimeoutError CommitUnknownError SnapshotTooOldError
        NotATimestampError WatchCompactedError HistoryChangedError InvalidPositionError TableError IndexNotReadyError
        UniqueError RecordError PageTokenError LeaseLostError JobNotFoundError PermissionDeniedError QuotaExceededError
        UpgradeRequiredError MembershipError StoreRefusedError ProtocolError ServerError""",
    ),
}

OBTAINED: Final = {
    "Scan": 'scan = db.scan(prefix=b"user:")',
    "Snapshot": "with db.snapshot() as snapshot: ...",
    "Watch": 'with db.watch(prefix=b"config:") as changes: ...',
    "Loader": "loader = db.loader(pairs)",
    "Txn": "with db.begin() as tx: ...\ndb.run(function)  # calls function(tx), again after a conflict",
    "Attempts": "for attempt in db.attempts(): ...",
    "Attempt": "for attempt in db.attempts():\n    with attempt as tx: ...",
    "TxnScan": 'scan = tx.scan(prefix=b"user:")',
    "Selection": "selection = table.find(...)\nselection = table.scan(...)",
    "Job": "job = queue.get()\nfor job in queue: ...",
    "Jobs": "with queue.get_many(100) as jobs: ...",
    "Harness": "def test_failover(nokv_cluster): ...",
    "LocalNode": "node = cluster.node(1)",
    "Limits": "limits = db.limits",
    "Cluster": "db.cluster",
    "Access": "db.access",
    "Locks": "db.locks",
}
"""Classes that programs do not construct -> how a program gets an object."""

INTERNAL: Final = {
    "Client": """lookup commit write_if settle enqueue claim await_turn needs_listing renewals
        open_blocks""",
    "Txn": """assumptions before_cleanup was_entered has_failed mutations writes reading_with expect
        may_assume confirm lookup refuse_lost_expiry""",
    "Snapshot": "lookup",
    "Attempts": """begun_s reserves reservation is_last add_conflict may_go_on repeat_without_guesses starts_late
        observers run run_expecting try_blindly reserve keep_reserved committed repeat_with_start_ts""",
    "Watch": "decoded",
    "Limits": "from_hello check_commit",
    "Space": "has_between",
    "Json": "keeps_order",
    "Msgpack": "keeps_order",
    "Counter": "keeps_order",
    "Tuple": "keeps_order",
    "Int": "width",
    "Cluster": "exchange_note",
    "Locks": "wait_for_outcome",
    "LocalCluster": "run_root topology admin asker network clocks",
    "Index": "function condition definition rows matches",
    "MemoryStore": "receive",
    "NokvError": "default_code default_retryable gave_up copy",
    "ConflictError": "in_range",
}
"""Class -> members without an underscore that serve other parts of the package. A page only names them."""

PLAIN_FIELDS: Final = ("Limits", "Call")
"""Classes whose fields need no text each, because their names or a page of the manual explain them."""

AS_CLIENT_ARGUMENTS: Final = {
    "ClientConfig": """topology timeout txn_timeout connect_timeout reserve_timeout max_inflight call_window read
        isolation zone client_name cluster_id curve discover""",
}
"""Class -> fields that the arguments of `Client` describe already. A page only names them."""

SHOWN_AS: Final = {"Readable": "Client | Txn | Snapshot", "_Client": "Client"}
"""Protocols of the package -> the public classes that a program passes for them."""

NOT_EXPANDED: Final = ("NodeStatus", "StatusReply", "StoreView")
"""Results whose fields would add dozens of types of the nodes' statistics. These types get no entry."""

EXPLAINED_ONCE: Final = ("BytesLike",)
"""Types that nearly every signature has. The index explains them, and signatures get no link."""

COMMON_ERRORS: Final = {
    "NokvError": (
        "the request has failed.",
        "a request has failed.",
        "the cluster does not answer.",
        "the oracle does not answer.",
        "the region does not answer.",
        "a region does not answer.",
        "as for a read.",
        "as for a write.",
        "as for `put`.",
        "as the client's `get`.",
        "as the client's `scan`.",
    ),
    "UsageError": ("an argument is invalid.",),
}
"""Error -> the reasons in docstrings that hold for all calls. The index explains them, and entries leave them out."""

INDEX_HEAD: Final = """\
# Python API

These pages describe every public class and function. They are made from the docstrings, so `help(nokv.Client.get)` and
your editor show the same texts. `nokv.django` is described in [its guide](../../django.md).
"""

INDEX_TAIL: Final = """\
## How to read a signature

- Parameters after `*` must be passed by name.
- `BytesLike` is `bytes`, `bytearray` or `memoryview`. A `str` must be encoded first.
- `K` is the type of the keys and `V` that of the values. `R` is the type of a table's records, or of a function's
  result. `D` is the type of a default. Other single letters also stand for a type of your choice.
- `Callable`, `Iterable`, `Self` and similar names come from `collections.abc` and `typing`. All other types are linked
  below the first signature of a class that names them.
- In the examples, `db` is a `Client` and `tx` is a `Txn`.
- *Internal members* serve NoKV's own layers, not programs.

## Errors of all calls

An invalid argument raises `UsageError`. Every call that sends a request raises a [`NokvError`](../errors.md) if the
request fails, and its `outcome` says whether a write may have been applied. The entries list the more specific errors.

## asyncio

A class that talks to the cluster has a twin whose name begins with `Async`. The twin has the same methods and
arguments, and returns the twins of other classes. Use it with `await`, `async with` and `async for`. Its entry follows
that of the blocking class, and lists only the differences.
"""

TYPES_HEAD: Final = """\
# API: Other types

These types appear in signatures. Programs pass or receive their values, and rarely need to import them. Many are
messages of the nodes, so they also have fields that only the nodes use.
"""
