"""The further attempts of a blocked command. Redis checks the types of its keys only before the command blocks."""

from collections.abc import Sequence

from nokv.gateway.call import Call, Request
from nokv.gateway.data.layout import Kind


class Resumed(list[bytes]):
    """The request of a client that has blocked."""


def keys_to_try(call: Call, request: Request, keys: Sequence[bytes], kind: Kind) -> Sequence[bytes]:
    """The keys of a request, without those that got another type while it was blocked."""
    return [key for key in keys if call.store.kind(key) is kind] if isinstance(request, Resumed) else keys
