"""NoKV: a replicated, range-sharded, transactional key-value store in pure Python.

Clients import everything from here: `nokv.Client`, `nokv.AsyncClient`, `nokv.transactional`, `nokv.Table`, the codecs,
`nokv.deadline` and the errors. Names are loaded when they are first used, so `import nokv` costs a server process
nothing.
"""

import builtins
from typing import TYPE_CHECKING, Final

from nokv.runtime.lazy_names import load_name
from nokv.version import __version__ as __version__

if TYPE_CHECKING:
    from nokv.client._async.client import AsyncClient as AsyncClient
    from nokv.client._async.loader import AsyncLoader as AsyncLoader
    from nokv.client._async.scan import AsyncScan as AsyncScan
    from nokv.client._async.scan import AsyncTxnScan as AsyncTxnScan
    from nokv.client._async.snapshot import AsyncSnapshot as AsyncSnapshot
    from nokv.client._async.transactions.attempts import AsyncAttempts as AsyncAttempts
    from nokv.client._async.transactions.txn import AsyncTxn as AsyncTxn
    from nokv.client._async.twins.space import AsyncSpace as AsyncSpace
    from nokv.client._async.twins.watch import AsyncWatch as AsyncWatch
    from nokv.client._sync.client import Client as Client
    from nokv.client._sync.loader import Loader as Loader
    from nokv.client._sync.scan import Scan as Scan
    from nokv.client._sync.scan import TxnScan as TxnScan
    from nokv.client._sync.snapshot import Snapshot as Snapshot
    from nokv.client._sync.transactions.attempts import Attempts as Attempts
    from nokv.client._sync.transactions.txn import Txn as Txn
    from nokv.client._sync.twins.space import Space as Space
    from nokv.client._sync.twins.watch import Watch as Watch
    from nokv.client.config import ClientConfig as ClientConfig
    from nokv.client.deadline import deadline as deadline
    from nokv.client.errors import AlreadyExistsError as AlreadyExistsError
    from nokv.client.errors import AsyncCommitUnknownError as AsyncCommitUnknownError
    from nokv.client.errors import AuthError as AuthError
    from nokv.client.errors import BoundsError as BoundsError
    from nokv.client.errors import BusyError as BusyError
    from nokv.client.errors import ClientClosedError as ClientClosedError
    from nokv.client.errors import ClientForkedError as ClientForkedError
    from nokv.client.errors import CodecError as CodecError
    from nokv.client.errors import CommitUnknownError as CommitUnknownError
    from nokv.client.errors import ConflictError as ConflictError
    from nokv.client.errors import ConnectError as ConnectError
    from nokv.client.errors import HistoryChangedError as HistoryChangedError
    from nokv.client.errors import InvalidPositionError as InvalidPositionError
    from nokv.client.errors import LimitError as LimitError
    from nokv.client.errors import LockedError as LockedError
    from nokv.client.errors import MembershipError as MembershipError
    from nokv.client.errors import NokvError as NokvError
    from nokv.client.errors import NotATimestampError as NotATimestampError
    from nokv.client.errors import PermissionDeniedError as PermissionDeniedError
    from nokv.client.errors import ProtocolError as ProtocolError
    from nokv.client.errors import QuotaExceededError as QuotaExceededError
    from nokv.client.errors import ServerError as ServerError
    from nokv.client.errors import SnapshotTooOldError as SnapshotTooOldError
    from nokv.client.errors import StoreRefusedError as StoreRefusedError
    from nokv.client.errors import TimeoutError as TimeoutError
    from nokv.client.errors import TransientError as TransientError
    from nokv.client.errors import TxnClosedError as TxnClosedError
    from nokv.client.errors import UnavailableError as UnavailableError
    from nokv.client.errors import UnreachableError as UnreachableError
    from nokv.client.errors import UpgradeRequiredError as UpgradeRequiredError
    from nokv.client.errors import UsageError as UsageError
    from nokv.client.errors import WatchCompactedError as WatchCompactedError
    from nokv.client.errors import WrongThreadError as WrongThreadError
    from nokv.client.errors import WrongTypeError as WrongTypeError
    from nokv.client.hooks import Call as Call
    from nokv.client.hooks import Hooks as Hooks
    from nokv.client.hooks import Observer as Observer
    from nokv.client.hooks import SlowCallLog as SlowCallLog
    from nokv.client.limits import Isolation as Isolation
    from nokv.client.priority import draining as draining
    from nokv.client.priority import low_priority as low_priority
    from nokv.client.results import KV as KV
    from nokv.client.results import CasResult as CasResult
    from nokv.client.results import Change as Change
    from nokv.client.results import ClusterStatus as ClusterStatus
    from nokv.client.results import NodeView as NodeView
    from nokv.client.results import SpaceCas as SpaceCas
    from nokv.client.results import TxnStatus as TxnStatus
    from nokv.client.spaces.codecs import Codec as Codec
    from nokv.client.spaces.codecs import Counter as Counter
    from nokv.client.spaces.codecs import Int as Int
    from nokv.client.spaces.codecs import Json as Json
    from nokv.client.spaces.codecs import Msgpack as Msgpack
    from nokv.client.spaces.codecs import Raw as Raw
    from nokv.client.spaces.codecs import Tuple as Tuple
    from nokv.client.spaces.codecs import Utf8 as Utf8
    from nokv.client.transactional import transactional as transactional
    from nokv.client.transactional import transactional_async as transactional_async
    from nokv.tables._async.selection import AsyncSelection as AsyncSelection
    from nokv.tables._async.table import AsyncTable as AsyncTable
    from nokv.tables._sync.selection import Selection as Selection
    from nokv.tables._sync.table import Table as Table
    from nokv.tables.any_of import AnyOf as AnyOf
    from nokv.tables.errors import IndexNotReadyError as IndexNotReadyError
    from nokv.tables.errors import PageTokenError as PageTokenError
    from nokv.tables.errors import RecordError as RecordError
    from nokv.tables.errors import TableError as TableError
    from nokv.tables.errors import UniqueError as UniqueError
    from nokv.tables.indexes import Index as Index
    from nokv.tables.records.versions import Migration as Migration
    from nokv.tables.records.versions import Rename as Rename
    from nokv.tables.results import UNCHANGED as UNCHANGED
    from nokv.tables.results import BuildProgress as BuildProgress
    from nokv.tables.results import CheckReport as CheckReport
    from nokv.tables.results import Difference as Difference
    from nokv.tables.results import Page as Page
    from nokv.tables.results import TableJob as TableJob
    from nokv.tables.results import TablePlan as TablePlan
    from nokv.tables.results import Unchanged as Unchanged

_HOMES: Final = {
    "nokv.client._async.client": ("AsyncClient",),
    "nokv.client._async.loader": ("AsyncLoader",),
    "nokv.client._async.scan": (
        "AsyncScan",
        "AsyncTxnScan",
    ),
    "nokv.client._async.snapshot": ("AsyncSnapshot",),
    "nokv.client._async.transactions.txn": ("AsyncTxn",),
    "nokv.client._async.transactions.attempts": ("AsyncAttempts",),
    "nokv.client._sync.client": ("Client",),
    "nokv.client._sync.loader": ("Loader",),
    "nokv.client._sync.scan": (
        "Scan",
        "TxnScan",
    ),
    "nokv.client._sync.snapshot": ("Snapshot",),
    "nokv.client._sync.transactions.txn": ("Txn",),
    "nokv.client._sync.transactions.attempts": ("Attempts",),
    "nokv.client.deadline": ("deadline",),
    "nokv.client.priority": ("draining", "low_priority"),
    "nokv.client.config": ("ClientConfig",),
    "nokv.client.errors": (
        "AlreadyExistsError",
        "AsyncCommitUnknownError",
        "AuthError",
        "BoundsError",
        "BusyError",
        "ClientClosedError",
        "ClientForkedError",
        "CodecError",
        "CommitUnknownError",
        "ConflictError",
        "ConnectError",
        "InvalidPositionError",
        "HistoryChangedError",
        "LimitError",
        "LockedError",
        "MembershipError",
        "NokvError",
        "NotATimestampError",
        "PermissionDeniedError",
        "ProtocolError",
        "QuotaExceededError",
        "ServerError",
        "SnapshotTooOldError",
        "StoreRefusedError",
        "TimeoutError",
        "TransientError",
        "TxnClosedError",
        "UnavailableError",
        "UnreachableError",
        "UpgradeRequiredError",
        "UsageError",
        "WatchCompactedError",
        "WrongThreadError",
        "WrongTypeError",
    ),
    "nokv.client.hooks": ("Call", "Hooks", "Observer", "SlowCallLog"),
    "nokv.client.results": (
        "CasResult",
        "Change",
        "ClusterStatus",
        "KV",
        "NodeView",
        "SpaceCas",
        "TxnStatus",
    ),
    "nokv.client._async.twins.space": ("AsyncSpace",),
    "nokv.client._sync.twins.space": ("Space",),
    "nokv.client.spaces.codecs": (
        "Codec",
        "Counter",
        "Int",
        "Json",
        "Msgpack",
        "Raw",
        "Tuple",
        "Utf8",
    ),
    "nokv.client.limits": ("Isolation",),
    "nokv.client.transactional": (
        "transactional",
        "transactional_async",
    ),
    "nokv.client._async.twins.watch": ("AsyncWatch",),
    "nokv.client._sync.twins.watch": ("Watch",),
    "nokv.tables._async.selection": ("AsyncSelection",),
    "nokv.tables._async.table": ("AsyncTable",),
    "nokv.tables._sync.selection": ("Selection",),
    "nokv.tables._sync.table": ("Table",),
    "nokv.tables.any_of": ("AnyOf",),
    "nokv.tables.errors": ("IndexNotReadyError", "PageTokenError", "RecordError", "TableError", "UniqueError"),
    "nokv.tables.results": (
        "BuildProgress",
        "CheckReport",
        "Difference",
        "Page",
        "TableJob",
        "TablePlan",
        "UNCHANGED",
        "Unchanged",
    ),
    "nokv.tables.indexes": ("Index",),
    "nokv.tables.records.versions": ("Migration", "Rename"),
}
_HOME_OF: Final = {name: home for home, names in _HOMES.items() for name in names}


def __getattr__(name: str) -> object:
    """Load a public name on first use (PEP 562)."""
    if name == "__all__":  # `from nokv import *` must not hide TimeoutError, which is a base class of ours
        return sorted(_HOME_OF.keys() - vars(builtins).keys())
    return load_name(globals(), _HOME_OF, name)


def __dir__() -> list[str]:
    """Public names, loaded or not."""
    return sorted([*_HOME_OF, "__version__"])
