"""Successors, prefixes and cursors: no key is skipped or visited twice. Property tests against a plain list."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.client.key_range import Cursor, KeyRange, prefix_end, successor
from nokv.client.routing.scan_range import scan_range
from nokv.proto.ids import RegionId
from nokv.proto.kv import ScanReply
from nokv.proto.region import FIRST_EPOCH, Region

# Few distinct bytes, so that neighbours, prefixes and equal bounds are common.
key = st.text(alphabet="\x00\x01a\xfe\xff", min_size=1, max_size=4).map(lambda text: text.encode("latin-1"))
boundary = st.one_of(st.just(b""), key)


@given(key, key)
def test_no_key_lies_between_a_key_and_its_successor(low: bytes, other: bytes) -> None:
    assert low < successor(low)
    assert not low < other < successor(low)


@given(boundary, key)
def test_the_end_of_a_prefix_separates_its_keys_from_all_higher_ones(prefix: bytes, other: bytes) -> None:
    end = prefix_end(prefix)
    inside = prefix <= other and (not end or other < end)
    assert inside == other.startswith(prefix)


def regions_of(cuts: set[bytes]) -> list[Region]:
    boundaries = [b"", *sorted(cuts), b""]
    return [
        Region(RegionId(at + 1), start, end, FIRST_EPOCH, ()) for at, (start, end) in enumerate(pairwise(boundaries))
    ]


@given(st.sets(key, max_size=30), st.sets(key, max_size=4), boundary, boundary, st.booleans(), st.data())
def test_a_cursor_visits_every_key_once_in_order(
    keys: set[bytes], cuts: set[bytes], start: bytes, end: bytes, reverse: bool, data: st.DataObject
) -> None:
    """A page may be full, shorter with `more`, or empty with a position to resume at."""
    wanted = KeyRange(start, end)
    regions = regions_of(cuts)
    cursor = Cursor(wanted, reverse=reverse)
    seen: list[bytes] = []
    for _ in range(200):
        if cursor.done:
            break
        region = _owner(regions, cursor)
        received = cursor.clip(region)
        assert not received.is_empty
        inside = sorted(k for k in keys if received.start <= k and (not received.end or k < received.end))
        if reverse:
            inside.reverse()
        taken = data.draw(st.integers(0, len(inside)))
        seen += inside[:taken]
        pairs = tuple((k, b"") for k in inside[:taken])
        if taken == len(inside):
            cursor.advance(received, ScanReply(pairs))
            continue
        # An empty page has only visited deleted versions. It returns its position.
        resume = successor(inside[taken]) if reverse else inside[taken]
        made_progress = (not received.end or resume < received.end) if reverse else received.start < resume
        if taken or made_progress:
            said = resume if not taken or data.draw(st.booleans()) else b""
            cursor.advance(received, ScanReply(pairs, True, said))
        else:
            with pytest.raises(nokv.ProtocolError):
                cursor.advance(received, ScanReply((), True, resume))
            seen.append(inside[0])
            cursor.advance(received, ScanReply(((inside[0], b""),), len(inside) > 1))
    else:
        raise AssertionError("the cursor does not come to an end")
    assert seen == sorted((k for k in keys if start <= k and (not end or k < end)), reverse=reverse)


def _owner(regions: list[Region], cursor: Cursor) -> Region:
    if not cursor.reverse:
        return next(region for region in regions if region.covers(cursor.start))
    below = cursor.end
    return next(
        r for r in reversed(regions) if (not r.end or (below and below <= r.end)) and (not below or r.start < below)
    )


def test_scan_arguments_define_a_range() -> None:
    assert scan_range(b"a", b"b", None) == KeyRange(b"a", b"b")
    assert scan_range(b"", None, b"ab") == KeyRange(b"ab", b"ac")
    assert scan_range(bytearray(b"a"), memoryview(b"b"), None) == KeyRange(b"a", b"b")
    with pytest.raises(nokv.UsageError, match="end is empty"):
        scan_range(b"a", b"", None)
    with pytest.raises(TypeError, match="encode"):
        scan_range("a", None, None)  # type: ignore[arg-type]
    with pytest.raises(nokv.LimitError):
        scan_range(b"a" * 402, None, None)
