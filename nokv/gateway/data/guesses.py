"""The stored values that this gateway has last seen in its writing transactions. A transaction uses these values as
*guesses* instead of reading. So a push, a pop or a busy counter takes one round trip
(ops/bench/gateway/compare_redis.py). Each guess becomes a condition of the NoKV client's `Write`, so a wrong guess
makes the commit fail without an effect.

- A wrong guess wastes a commit. So the guesses for a name that other clients also write are used only after they have
  been right several times in a row.
- Commands need a consistent state of a name. So one wrong value invalidates all guesses for that name.
- Values that expire are not guessed, because a transaction without a read does not know the time.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from nokv.client.lookup import Found
from nokv.gateway.data.layout import MARK, decode_metadata
from nokv.proto.kv import Mutation, MutationOp

KEYS_MAX: Final = 16_384
VALUE_BYTES_MAX: Final = 1536
"""With these two limits, the guesses take less than 40 MiB.

A Celery task with short arguments has about 1,000 bytes.
"""
MUTATIONS_MAX: Final = 2048
"""Commits with more mutations are not recorded, because that would delay other connections."""
ELEMENTS_MAX: Final = 16
"""After a commit with more keys than this, no elements of its collections are guessed.

A large batch gains little from guesses, because its commands share one read.
"""
HITS_NEEDED_AT_FIRST: Final = 1
HITS_NEEDED_AFTER_MISS: Final = 4


@dataclass(slots=True)
class _Streak:
    """A series of transactions that have each found a name as the previous transaction left it.

    The guesses for the name are used once `hits_needed` has fallen to 0.
    """

    hits_needed: int


class Guesses:
    """The guessed values of the most recently used stored keys.

    An entry is valid only while it shares its `_Streak` with the entry for the metadata of its name. So a new streak
    invalidates all earlier guesses for the name.
    """

    def __init__(self) -> None:
        self._entries: Final[OrderedDict[bytes, tuple[_Streak, bytes | None]]] = OrderedDict()

    def of(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """The probable values of all keys.

        The result is empty if any key must be read, because the same request can then read all keys.
        """
        is_known = all((entry := self._valid(key)) and entry[0].hits_needed <= 0 for key in keys)
        return {key: self._entries[key][1] for key in keys} if is_known else {}

    def learn(self, read: Found, mutations: Sequence[Mutation]) -> None:
        """Record what a transaction has read and committed."""
        if len(mutations) > MUTATIONS_MAX:
            return

        values = read.values
        is_large = len(mutations) > ELEMENTS_MAX
        if is_large:
            values = {key: value for key, value in values.items() if key.endswith(MARK) or MARK not in key}
            mutations = [mutation for mutation in mutations if mutation.key in values]
        streaks = self._advance_streaks(values, forgets_elements=is_large)

        entries = self._entries
        expiring = {*read.expiries, *[mutation.key for mutation in mutations if mutation.ttl_ms]}
        for key, value in (values | _written_values(mutations)).items():
            entries.pop(key, None)
            streak = streaks.get(key.partition(MARK)[0])
            if streak and key not in expiring and _is_guessable(key, value):
                entries[key] = streak, value

        while len(entries) > KEYS_MAX:
            entries.popitem(last=False)

    def _advance_streaks(self, values: Mapping[bytes, bytes | None], *, forgets_elements: bool) -> dict[bytes, _Streak]:
        """Compare the values that were read with their guesses. Returns the streak of each name from now on."""
        streaks = dict[bytes, _Streak]()
        for key, value in values.items():
            name = key.partition(MARK)[0]
            entry = self._valid(key)
            if entry and entry[1] != value:
                streaks[name] = _Streak(HITS_NEEDED_AFTER_MISS)
            elif key == name + MARK and name not in streaks:
                streak = entry[0] if entry else _Streak(HITS_NEEDED_AT_FIRST + 1)
                streak.hits_needed -= 1
                streaks[name] = _Streak(streak.hits_needed) if forgets_elements else streak
        return streaks

    def _valid(self, key: bytes) -> tuple[_Streak, bytes | None] | None:
        entry = self._entries.get(key)
        metadata = self._entries.get(key.partition(MARK)[0] + MARK)
        return entry if entry and metadata and entry[0] is metadata[0] else None


def _written_values(mutations: Sequence[Mutation]) -> dict[bytes, bytes | None]:
    return {
        mutation.key: mutation.value if mutation.op is MutationOp.PUT else None
        for mutation in mutations
        if mutation.op is not MutationOp.LOCK
    }


def _is_guessable(key: bytes, value: bytes | None) -> bool:
    """Whether to remember the value of a string, of the metadata of a collection, or of an element."""
    _name, mark, element = key.partition(MARK)
    if value is None:
        return not element
    if len(value) > VALUE_BYTES_MAX:
        return False
    if not mark or element:
        return True
    metadata = decode_metadata(value)
    return not metadata.expire_ms and not metadata.has_chunks
