"""The types that the transactions of both clients share. The class itself is in `_async/transactions/txn.py`."""

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any, Literal, NamedTuple, Protocol

from nokv.client.transactions.write_buffer import WriteBuffer

TxnState = Literal["open", "committed", "rolled_back", "unknown"]


class Assumption(NamedTuple):
    """Writes that are right only if keys have certain stored values, which the transaction has not read."""

    values: Mapping[bytes, bytes | None]
    checked: Collection[bytes]
    """The keys whose values the commit checks. The other values matter only to later calls of the transaction."""
    written: Collection[bytes]
    """The keys whose writes are taken back if a value is wrong."""
    repair: Callable[[], Any]
    """Reads the values, and makes the right writes. In the asynchronous client, it is a coroutine function."""


class AnyTxn(Protocol):
    """A `Txn` or an `AsyncTxn`, for code that sends no requests."""

    @property
    def start_ts(self) -> int:
        """The timestamp of the transaction's snapshot."""

    @property
    def commit_ts(self) -> int | None:
        """The timestamp of the transaction's commit."""

    @property
    def outcome(self) -> TxnState:
        """Whether the transaction is open, or how it has ended."""

    @property
    def writes(self) -> WriteBuffer:
        """The writes that the transaction has buffered so far."""

    def reading_with(self, earlier: WriteBuffer) -> AbstractContextManager[None]:
        """A block whose reads of ranges see an `earlier` copy of `writes`."""
