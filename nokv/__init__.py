"""NoKV: a replicated, range-sharded, transactional key-value store in pure Python.

Clients import everything from here: `nokv.Client`, `nokv.AsyncClient`, `nokv.transactional`, `nokv.Table`, the codecs,
`nokv.deadline` and the errors. Names are loaded when they are first used, so `import nokv` costs a server process
nothing.
"""

from typing import TYPE_CHECKING

from nokv.version import __version__ as __version__
lazy from nokv.client._async.client import AsyncClient as AsyncClient
lazy from nokv.client._async.loader import AsyncLoader as AsyncLoader
lazy from nokv.client._async.scan import AsyncScan as AsyncScan
lazy from nokv.client._async.scan import AsyncTxnScan as AsyncTxnScan
lazy from nokv.client._async.snapshot import AsyncSnapshot as AsyncSnapshot
lazy from nokv.client._async.transactions.attempts import AsyncAttempts as AsyncAttempts
lazy from nokv.client._async.transactions.txn import AsyncTxn as AsyncTxn
lazy from nokv.client._async.twins.space import AsyncSpace as AsyncSpace
lazy from nokv.client._async.twins.watch import AsyncWatch as AsyncWatch
lazy from nokv.client._sync.client import Client as Client
lazy from nokv.client._sync.loader import Loader as Loader
lazy from nokv.client._sync.scan import Scan as Scan
lazy from nokv.client._sync.scan import TxnScan as TxnScan
lazy from nokv.client._sync.snapshot import Snapshot as Snapshot
lazy from nokv.client._sync.transactions.attempts import Attempts as Attempts
lazy from nokv.client._sync.transactions.txn import Txn as Txn
lazy from nokv.client._sync.twins.space import Space as Space
lazy from nokv.client._sync.twins.watch import Watch as Watch
lazy from nokv.client.config import ClientConfig as ClientConfig
lazy from nokv.client.deadline import deadline as deadline
lazy from nokv.client.errors import AlreadyExistsError as AlreadyExistsError
lazy from nokv.client.errors import AsyncCommitUnknownError as AsyncCommitUnknownError
lazy from nokv.client.errors import AuthError as AuthError
lazy from nokv.client.errors import BoundsError as BoundsError
lazy from nokv.client.errors import BusyError as BusyError
lazy from nokv.client.errors import ClientClosedError as ClientClosedError
lazy from nokv.client.errors import ClientForkedError as ClientForkedError
lazy from nokv.client.errors import CodecError as CodecError
lazy from nokv.client.errors import CommitUnknownError as CommitUnknownError
lazy from nokv.client.errors import ConflictError as ConflictError
lazy from nokv.client.errors import ConnectError as ConnectError
lazy from nokv.client.errors import HistoryChangedError as HistoryChangedError
lazy from nokv.client.errors import InvalidPositionError as InvalidPositionError
lazy from nokv.client.errors import LimitError as LimitError
lazy from nokv.client.errors import LockedError as LockedError
lazy from nokv.client.errors import MembershipError as MembershipError
lazy from nokv.client.errors import NokvError as NokvError
lazy from nokv.client.errors import NotATimestampError as NotATimestampError
lazy from nokv.client.errors import PermissionDeniedError as PermissionDeniedError
lazy from nokv.client.errors import ProtocolError as ProtocolError
lazy from nokv.client.errors import QuotaExceededError as QuotaExceededError
lazy from nokv.client.errors import ServerError as ServerError
lazy from nokv.client.errors import SnapshotTooOldError as SnapshotTooOldError
lazy from nokv.client.errors import StoreRefusedError as StoreRefusedError
lazy from nokv.client.errors import TimeoutError as TimeoutError
lazy from nokv.client.errors import TransientError as TransientError
lazy from nokv.client.errors import TxnClosedError as TxnClosedError
lazy from nokv.client.errors import UnavailableError as UnavailableError
lazy from nokv.client.errors import UnreachableError as UnreachableError
lazy from nokv.client.errors import UpgradeRequiredError as UpgradeRequiredError
lazy from nokv.client.errors import UsageError as UsageError
lazy from nokv.client.errors import WatchCompactedError as WatchCompactedError
lazy from nokv.client.errors import WrongThreadError as WrongThreadError
lazy from nokv.client.errors import WrongTypeError as WrongTypeError
lazy from nokv.client.hooks import Call as Call
lazy from nokv.client.hooks import Hooks as Hooks
lazy from nokv.client.hooks import Observer as Observer
lazy from nokv.client.hooks import SlowCallLog as SlowCallLog
lazy from nokv.client.limits import Duration as Duration
lazy from nokv.client.limits import Isolation as Isolation
lazy from nokv.client.priority import draining as draining
lazy from nokv.client.priority import low_priority as low_priority
lazy from nokv.client.results import KV as KV
lazy from nokv.client.results import CasResult as CasResult
lazy from nokv.client.results import Change as Change
lazy from nokv.client.results import ClusterStatus as ClusterStatus
lazy from nokv.client.results import NodeView as NodeView
lazy from nokv.client.results import SpaceCas as SpaceCas
lazy from nokv.client.results import TxnStatus as TxnStatus
lazy from nokv.client.spaces.codecs import Codec as Codec
lazy from nokv.client.spaces.codecs import Counter as Counter
lazy from nokv.client.spaces.codecs import Int as Int
lazy from nokv.client.spaces.codecs import Json as Json
lazy from nokv.client.spaces.codecs import Msgpack as Msgpack
lazy from nokv.client.spaces.codecs import Raw as Raw
lazy from nokv.client.spaces.codecs import Tuple as Tuple
lazy from nokv.client.spaces.codecs import Utf8 as Utf8
lazy from nokv.client.transactional import transactional as transactional
lazy from nokv.client.transactional import transactional_async as transactional_async
lazy from nokv.tables._async.selection import AsyncSelection as AsyncSelection
lazy from nokv.tables._async.table import AsyncTable as AsyncTable
lazy from nokv.tables._sync.selection import Selection as Selection
lazy from nokv.tables._sync.table import Table as Table
lazy from nokv.tables.any_of import AnyOf as AnyOf
lazy from nokv.tables.errors import IndexNotReadyError as IndexNotReadyError
lazy from nokv.tables.errors import PageTokenError as PageTokenError
lazy from nokv.tables.errors import RecordError as RecordError
lazy from nokv.tables.errors import TableError as TableError
lazy from nokv.tables.errors import UniqueError as UniqueError
lazy from nokv.tables.indexes import Index as Index
lazy from nokv.tables.records.versions import Migration as Migration
lazy from nokv.tables.records.versions import Rename as Rename
lazy from nokv.tables.results import UNCHANGED as UNCHANGED
lazy from nokv.tables.results import BuildProgress as BuildProgress
lazy from nokv.tables.results import CheckReport as CheckReport
lazy from nokv.tables.results import Difference as Difference
lazy from nokv.tables.results import Page as Page
lazy from nokv.tables.results import TableJob as TableJob
lazy from nokv.tables.results import TablePlan as TablePlan
lazy from nokv.tables.results import Unchanged as Unchanged

if not TYPE_CHECKING:  # type checkers take the names from the imports above
    # `from nokv import *` must not hide the built-in TimeoutError, which is a base class of ours.
    __all__ = [
        name for name in globals() if name[0].isalpha() and name not in ("TYPE_CHECKING", "TimeoutError", "version")
    ]


def __dir__() -> list[str]:
    """The public names, without the subpackages."""
    return [*globals()["__all__"], "TimeoutError", "__version__"]
