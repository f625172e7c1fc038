"""Finds out whether the caller runs inside the block of an open transaction.

A write through a table, space or queue of the client looks the same inside and outside such a block. Inside, it would
survive a rollback, and each attempt would repeat it. So it is refused, unless the program has asked for it with
`on(db)`.

The call stack decides, not the thread alone: a generator that is suspended inside a block leaves its thread to other
work.
"""

import sys
from types import FrameType
from typing import Final

from nokv.client.errors import UsageError
from nokv.client.transactions.txn_content import AnyTxn

_ENTERING: Final = frozenset({"__enter__", "__aenter__", "enter_context", "enter_async_context"})
"""The names of functions that enter a block on behalf of their caller."""
_GENERATOR: Final = 0x220
"""The flags CO_GENERATOR and CO_ASYNC_GENERATOR of a code object."""


class OpenBlocks(dict[object, dict[AnyTxn, FrameType]]):
    """For each thread or task, the transactions of one client that it has entered, with the frames of their blocks."""

    def enter(self, owner: object, tx: AnyTxn) -> None:
        """Record the block of a transaction. REQUIRES: the caller is its `__enter__`."""
        frame = sys._getframe(2)
        while (caller := frame.f_back) is not None and (
            frame.f_code.co_name in _ENTERING
            or (frame.f_code.co_flags & _GENERATOR and caller.f_code.co_name in _ENTERING)  # see `contextmanager`
        ):
            frame = caller
        self.setdefault(owner, {})[tx] = frame

    def leave(self, owner: object, tx: AnyTxn) -> None:
        """Forget the block that `owner` has entered."""
        if blocks := self.get(owner):
            blocks.pop(tx, None)
            if not blocks:
                self.pop(owner, None)

    def refuse_write(self, owner: object, kind: str) -> None:
        """Raise UsageError if the caller, which is `owner`, is inside a block. `kind` names what writes."""
        if owner not in self:
            return
        blocks = {block for tx, block in self.get(owner, {}).copy().items() if tx.outcome == "open"}
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame not in blocks:
            frame = frame.f_back
        if frame is not None:
            raise UsageError(
                f"a transaction is open, and this write would not be a part of it: use {kind}.on(tx), "
                f"or {kind}.on(db) for a write that is committed at once and survives a rollback"
            )
