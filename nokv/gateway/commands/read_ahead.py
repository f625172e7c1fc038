"""Predicts the commands of a script that loops over the elements of a collection or over numbers, so that their reads
share round trips.

A word of a command often contains an element of an earlier reply, or a number, as `job:17:logs` does. If the script has
run the same command with another element in that place, and had to read from the cluster, it will probably run the
command for the next elements too. A wrong prediction costs only reads.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

from nokv.gateway.call import Call, Request
from nokv.gateway.data.collection import PAGE_PAIRS_MAX, READ_AHEAD_FACTOR, Collection
from nokv.gateway.resp import Reply
from nokv.gateway.types import lists, sets

WORDS_MAX: Final = 32
WORD_BYTES_MAX: Final = 256
"""Longer commands and words are not searched for elements."""
PATTERNS_MAX: Final = 4096
"""Maximum number of patterns that `ReadAhead` remembers.

Beyond this number it forgets all patterns, because most of them are accidental matches.
"""

_NUMBER: Final = re.compile(rb"[1-9]\d*")
_POPS: Final = {name: lists.COMMANDS[name] for name in (b"LPOP", b"RPOP", b"LMOVE", b"RPOPLPUSH")}
_POPS[b"SPOP"] = sets.COMMANDS[b"SPOP"]
_SORTED_POPS: Final = {b"ZPOPMIN": b"ZRANGE", b"ZPOPMAX": b"ZREVRANGE"}


class ReadAhead:
    """The predictions for one run of a script."""

    def __init__(self) -> None:
        self._elements: Final[list[bytes]] = []
        self._positions: Final[dict[bytes, int]] = {}
        self._lengths: Final[set[int]] = set()
        self._pops: Final[Counter[bytes]] = Counter()
        self._patterns: Final[dict[tuple[bytes, bytes, bytes, bool], tuple[int, int]]] = {}
        """For each pattern, the position of the element that it has last contained, and the distance from the position
        before.

        A pattern consists of the command, the text before the element, the text after it, and whether the element is a
        number.
        """

    async def learn(self, call: Call, request: Request, reply: Reply) -> None:
        """Remember the elements of a reply. After repeated pops, also read and remember the elements that the next pops
        will return."""
        self._add(reply)
        if request[0] in _POPS or request[0] in _SORTED_POPS:
            self._pops[key := request[1]] += 1
            count = min(pops := self._pops[key], PAGE_PAIRS_MAX)
            if count < READ_AHEAD_FACTOR or count.bit_count() > 1 or pops % count:
                return
            if request[0] in _SORTED_POPS:
                self._add(await call.services.run(call, (_SORTED_POPS[request[0]], key, b"0", b"%d" % count)))
            elif isinstance(source := call.store.value(key), Collection) and (popped := _POPS[request[0]].prefetch):
                self._add((await source.get_many(list(popped(source, [request] * count))[: 2 * count]))[:count])

    def _add(self, reply: Reply) -> None:
        if isinstance(reply, list | dict):
            for one in reply:
                if not isinstance(one, bytes):
                    self._add(one)
                elif 0 < len(one) <= WORD_BYTES_MAX and one not in self._positions:
                    self._positions[one] = len(self._elements)
                    self._elements.append(one)
                    self._lengths.add(len(one))

    def after(self, request: Request) -> list[Request]:
        """Predict the next requests after a request that had to read from the cluster."""
        if len(self._patterns) > PATTERNS_MAX:
            self._patterns.clear()
        columns = [self._next_words(request[0], word) for word in request] if len(request) <= WORDS_MAX else []
        count = max(map(len, columns), default=0)
        return [
            [one[at] if at < len(one) else word for one, word in zip(columns, request, strict=True)]
            for at in range(count)
        ]

    def _next_words(self, command: bytes, word: bytes) -> list[bytes]:
        words: list[bytes] = []
        if len(word) <= WORD_BYTES_MAX:
            for start, end, at, is_number in self._parts(word):
                before = word[:start]
                after = word[end:]
                last, step = self._patterns.get(pattern := (command, before, after, is_number), (at, 0))
                if at != last:  # a jump beyond the last prediction means that the script does not iterate
                    step = at - last if abs(at - last) <= min(READ_AHEAD_FACTOR * (abs(step) + 1), PATTERNS_MAX) else 0
                self._patterns[pattern] = at, step
                if step and not words:
                    ahead = range(at, at + READ_AHEAD_FACTOR * step, 1 if step > 0 else -1)[1 : PAGE_PAIRS_MAX + 1]
                    known = (one for one in ahead if is_number or 0 <= one < len(self._elements))
                    words = [before + (b"%d" % one if is_number else self._elements[one]) + after for one in known]
        return words

    def _parts(self, word: bytes) -> Iterator[tuple[int, int, int, bool]]:
        """Yield (start, end, position, is_number) for the known elements in a word, and then for its numbers.

        Longer elements come first. The position of a number is its value.
        """
        for length in sorted(self._lengths, reverse=True):
            for start in range(len(word) - length + 1):
                if (at := self._positions.get(word[start : start + length])) is not None:
                    yield start, start + length, at, False
        for number in _NUMBER.finditer(word):
            yield *number.span(), int(number[0]), True
