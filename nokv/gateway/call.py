"""The arguments of a command's function: the request, and the client or transaction with which the function executes
it."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from nokv.gateway.databases import Cursors, Database
from nokv.gateway.transaction import RedisTransaction

if TYPE_CHECKING:
    from nokv import AsyncClient
    from nokv.gateway.session import Session

Request: TypeAlias = Sequence[bytes]
"""A request: the name of the command and its arguments."""


class Call(NamedTuple):
    """The execution of one command.

    `store` is the client, or the transaction of which the command is a part. Commands that need a transaction
    (`Command.needs_transaction`) always get one.
    """

    store: "AsyncClient | RedisTransaction"
    session: "Session"
    database: Database
    cursors: Cursors
    now_ms: int
    """The current time, for commands that take or return a time since 1970."""

    @property
    def transaction(self) -> RedisTransaction:
        """The transaction, for commands that need one."""
        assert isinstance(self.store, RedisTransaction), "the command needs a transaction"
        return self.store
