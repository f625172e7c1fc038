"""Turns failures of the cluster into replies, and finds out whether a write without an answer was applied.

Client libraries repeat a command only after errors that promise that it was not executed. So the gateway asks for the
outcome before it replies. This query also settles the write: a write that was not applied by then will never be
applied.
"""

import asyncio
from contextvars import Context
from typing import Final

import nokv
from nokv import AsyncClient
from nokv.client.errors import is_disk_full
from nokv.gateway.resp import MAY_BE_APPLIED, ClusterError, ErrorReply

OUTCOME_S: Final = 1.5
"""Timeout of the query for the outcome, in addition to the deadline of the request. Most clients wait 5 s for a
reply."""


async def commit_ts_of(db: AsyncClient, error: nokv.NokvError) -> int:
    """The commit timestamp of the write that raised `error`.

    Raises:
        NokvError: the write was not applied and never will be. If the outcome is still unknown, `error` itself is
            raised.
    """

    async def ask() -> int | None:
        return await db.resolve(error, timeout=OUTCOME_S)

    try:
        # Use a new context without `nokv.deadline`, because the deadline of the request has passed
        commit_ts = await asyncio.create_task(ask(), context=Context())
    except nokv.NokvError:
        raise error from None
    if commit_ts is None:
        raise nokv.TimeoutError("the cluster did not answer in time: the command was not executed") from error.__cause__
    return commit_ts


def error_reply(error: nokv.NokvError, *, can_repeat: bool = False) -> ErrorReply:
    """The reply for an error of the NoKV client, with an error code that client libraries know.

    Client libraries may repeat a command after TRYAGAIN and CLUSTERDOWN. So a command that may have been applied gets
    ERR, unless repeating it has the same result (`can_repeat`).
    """
    unknown = error.outcome == "unknown"
    cause = error if error.__cause__ is None else error.__cause__
    text = f"{cause if is_disk_full(error) else error}{MAY_BE_APPLIED if unknown else ''}"
    if isinstance(error, nokv.LimitError) and error.what in ("txn_keys_max", "commit_keys_max"):
        return ErrorReply(f"ERR {text} or more: change fewer elements in one command, MULTI block or script")
    if isinstance(error, nokv.PermissionDeniedError) and not unknown:  # the gateway has just lost a right
        return ErrorReply("NOPERM the gateway's own user has no permissions for this command")
    if error.code in ("quota_exceeded", "disk_full") and not unknown:
        return ErrorReply(f"OOM {text}")
    if not error.retryable:
        return ErrorReply(f"ERR {text}")
    if is_disk_full(error):
        code = "OOM"
    elif unknown and not can_repeat:
        code = "ERR"
    elif isinstance(cause, nokv.ConnectError | nokv.UnavailableError):
        code = "CLUSTERDOWN"
    else:
        code = "TRYAGAIN"
    return ClusterError(f"{code} {text}")
