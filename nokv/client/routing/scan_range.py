"""The range that the arguments of a scan select together: bounds, a prefix, and the key of the last page."""

from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange, prefix_end, successor
from nokv.client.limits import BytesLike, checked_bound, checked_key


def scan_range(
    start: BytesLike,
    end: BytesLike | None,
    prefix: BytesLike | None,
    after: BytesLike | None = None,
    *,
    reverse: bool = False,
    start_may_be_prefix: bool = False,
) -> KeyRange:
    """The keys that satisfy all arguments. `after` excludes a key and everything before it in the scan's direction.

    Raises:
        UsageError: `end` or `after` is empty, or `start` equals the prefix. Such a `start` has no effect and is usually
            a mistake; a space allows it with `start_may_be_prefix`.
        TypeError: not bytes-like.
    """
    wanted = KeyRange(checked_bound("start", start), b"" if end is None else checked_bound("end", end))
    if end is not None and not wanted.end:
        raise UsageError("end is empty, so the range has no keys: pass None for no bound")
    if prefix is not None:
        if start and start == prefix and not start_may_be_prefix:
            raise UsageError("`start` is the same as `prefix`, so it has no effect: leave it out")
        low = checked_bound("prefix", prefix)
        wanted = wanted.within(low, prefix_end(low))
    if after is not None:
        key = checked_key(after)
        wanted = wanted.within(b"", key) if reverse else wanted.within(successor(key), b"")
    return wanted


def watch_range(start: BytesLike | None, end: BytesLike | None, prefix: BytesLike | None) -> KeyRange:
    """The keys that a watch returns. `start` alone is a single key.

    Raises:
        UsageError: no key satisfies all arguments. TypeError: not bytes-like.
    """
    if start is not None and end is None and prefix is None:
        key = checked_key(start)
        return KeyRange(key, successor(key))
    wanted = scan_range(b"" if start is None else start, end, prefix, start_may_be_prefix=True)
    if wanted.is_empty:
        raise UsageError("the range is empty: no key satisfies all of start, end and prefix")
    return wanted
