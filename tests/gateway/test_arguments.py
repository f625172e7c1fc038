"""Options, patterns and databases, without a store."""

from itertools import permutations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.gateway import databases
from nokv.gateway.arguments import CommandError, SetOptions, set_options
from nokv.gateway.databases import DATABASES, Cursors, Database, database_of
from nokv.gateway.notes import Notes
from nokv.gateway.patterns import literal_prefix, pattern_of
from nokv.testing import AsyncMemoryClient

NOW_MS = 1_000_000
NOT_AN_INTEGER = "ERR value is not an integer or out of range"
INVALID_EXPIRY = "ERR invalid expire time in 'set' command"


@pytest.mark.parametrize(
    ("options", "result"),
    [
        ("", SetOptions()),
        ("NX", SetOptions(if_absent=True)),
        ("EX 10", SetOptions(10_000)),
        ("PX 1500 XX GET", SetOptions(1500, if_present=True, get=True)),
        ("KEEPTTL", SetOptions(keep_ttl=True)),
        ("EXAT 1010", SetOptions(10_000, is_time=True)),
        ("PXAT 1000500", SetOptions(500, is_time=True)),
        ("PXAT 5", SetOptions(5 - NOW_MS, is_time=True)),
        ("EX", "ERR syntax error"),
        ("PERSIST", "ERR syntax error"),
        ("EX ten", NOT_AN_INTEGER),
        ("EX 0", INVALID_EXPIRY),
        ("PX -1", INVALID_EXPIRY),
        ("EX 9999999999999999", INVALID_EXPIRY),
    ],
)
def test_set_accepts_the_options_of_redis(options: str, result: SetOptions | str) -> None:
    if isinstance(result, SetOptions):
        assert set_options(options.lower().encode().split(), NOW_MS) == result
    else:
        with pytest.raises(CommandError) as caught:
            set_options(options.encode().split(), NOW_MS)
        assert str(caught.value) == result


def test_options_of_set_exclude_each_other_in_any_order() -> None:
    kinds = {
        "NX": "condition",
        "XX": "condition",
        "EX 9": "expiry",
        "PX 9": "expiry",
        "EXAT 2000": "expiry",
        "PXAT 2000000": "expiry",
        "KEEPTTL": "expiry",
        "GET": "result",
    }
    for one, other in permutations(kinds, 2):
        words = f"{one} {other}".encode().split()
        if kinds[one] == kinds[other]:
            with pytest.raises(CommandError, match="syntax error"):
                set_options(words, NOW_MS)
        else:
            assert set_options(words, NOW_MS) != SetOptions()


@given(st.binary(max_size=20), st.binary(max_size=20))
def test_a_pattern_with_a_star_matches_everything_that_begins_like_it(prefix: bytes, rest: bytes) -> None:
    escaped = b"".join(b"\\" + bytes([byte]) for byte in prefix)
    assert pattern_of(escaped + b"*").fullmatch(prefix + rest)


@given(st.binary(max_size=20), st.binary(max_size=20))
def test_every_match_of_a_pattern_begins_with_its_literal_prefix(glob: bytes, name: bytes) -> None:
    if pattern_of(glob).fullmatch(name):
        assert name.startswith(literal_prefix(glob))


@given(st.binary(min_size=1, max_size=8) | st.builds(bytes.__add__, st.just(databases.PREFIX), st.binary(max_size=4)))
def test_each_key_belongs_to_at_most_one_database(key: bytes) -> None:
    def contains(database: Database) -> bool:
        return any(start <= key and (end is None or key < end) for start, end in database.ranges())

    owners = [number for number in range(DATABASES) if contains(Database(number))]
    if key.startswith(databases.PREFIX):
        assert len(owners) <= 1 and 0 not in owners
    else:
        assert owners == [0]


@given(st.sampled_from([0, 1, 15]), st.binary(max_size=5), st.binary(max_size=5))
def test_a_database_finds_its_keys_by_their_prefix(number: int, prefix: bytes, rest: bytes) -> None:
    database = database_of(b"%d" % number)
    key = database.prefix + prefix + rest
    if not number and key.startswith(databases.PREFIX):
        return
    assert sum(start <= key and (end is None or key < end) for start, end in database.ranges(prefix)) == 1


async def test_the_oldest_cursors_of_scan_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases, "CURSORS_MAX", 2)
    cursors = Cursors(Random(1), Notes(AsyncMemoryClient()))
    first, second, third = [b"%d" % await cursors.add(key) for key in (b"a", b"b", b"c")]
    assert [await cursors.next_key(cursor) for cursor in (b"0", second, third)] == [b"", b"b", b"c"]
    with pytest.raises(CommandError, match="unknown cursor"):
        await cursors.next_key(first)
