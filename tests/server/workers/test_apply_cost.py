"""A short entry that visits many keys takes a large part of a worker's turn."""

import pytest

from nokv.config import APPLY_ENTRY_BYTES_MIN, LimitsSection
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.kv import GcRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication.command import COMMANDS, Origin, encode_commands
from nokv.workers.state.apply_cost import apply_cost_bytes

TURN_BYTES = LimitsSection().apply_turn_bytes


def entry(*commands: tuple[Kind, bytes]) -> bytes:
    return encode_commands(Origin(COMMANDS, 1, 1, 1, 1, 0), [(0, encode(kind, 1, 1, body)) for kind, body in commands])


def gc(keys: int) -> tuple[Kind, bytes]:
    return Kind.KV_GC, encode_body(GcRequest(FIRST_EPOCH, 5, b"", keys))


def test_a_large_step_of_garbage_collection_fills_a_turn_also_behind_a_write() -> None:
    assert apply_cost_bytes(entry((Kind.KV_ONE_PHASE, b"put"), gc(2048))) >= TURN_BYTES


def test_two_range_deletes_fill_a_turn() -> None:
    assert 2 * apply_cost_bytes(entry((Kind.KV_DELETE_RANGE, b""))) >= TURN_BYTES


@pytest.mark.parametrize("data", [b"", entry(gc(0)), entry((Kind.KV_GC, b"\xc1")), entry(gc(2048))[:-1]])
def test_empty_small_and_invalid_entries_have_the_least_cost(data: bytes) -> None:
    assert apply_cost_bytes(data) == APPLY_ENTRY_BYTES_MIN
