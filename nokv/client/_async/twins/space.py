"""The space of an asynchronous client. The twin for blocking clients is in `_sync/twins`."""

from nokv.client._async.space_calls import AsyncKeyScan, AsyncSpaceCalls, AsyncSpaceScan
from nokv.client.spaces.codecs import OnCodecError


class AsyncSpace[K, V](AsyncSpaceCalls[K, V]):
    """A space for asyncio. It is not a mapping: use `await users.get("ada")` and `await users.put("ada", user)`."""

    def items(
        self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"", errors: OnCodecError = "strict"
    ) -> AsyncSpaceScan[K, V]:
        """Pairs of `start <= key < end`; see `scan`."""
        return self.scan(start, end, prefix=prefix, errors=errors)

    def keys(
        self, start: K | None = None, end: K | None = None, *, prefix: bytes = b"", errors: OnCodecError = "strict"
    ) -> AsyncKeyScan[K]:
        """Keys of `start <= key < end`; see `scan_keys`."""
        return self.scan_keys(start, end, prefix=prefix, errors=errors)

    def __aiter__(self) -> AsyncKeyScan[K]:
        return self.scan_keys()
