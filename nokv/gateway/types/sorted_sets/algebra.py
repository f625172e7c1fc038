"""Unions, intersections and differences of sorted sets. An input may also be a set, whose scores are all 1."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, islice
from math import isnan
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import Kind
from nokv.gateway.resp import Reply
from nokv.gateway.types import sets
from nokv.gateway.types.counts import chunks, count_in
from nokv.gateway.types.sorted_sets.scores import score_in
from nokv.gateway.types.sorted_sets.sorted_set import Item, SortedSet, reply_of, store

_AGGREGATES: Final[Mapping[bytes, Callable[[float, float], float]]] = {
    b"SUM": lambda total, score: _defined(total + score),
    b"MIN": min,
    b"MAX": max,
}
_COMBINING: Final = (b"WEIGHTS", b"AGGREGATE")
_OPTIONS: Final[Mapping[bytes, Sequence[bytes]]] = {
    b"ZUNION": (*_COMBINING, b"WITHSCORES"),
    b"ZINTER": (*_COMBINING, b"WITHSCORES"),
    b"ZDIFF": (b"WITHSCORES",),
    b"ZUNIONSTORE": _COMBINING,
    b"ZINTERSTORE": _COMBINING,
    b"ZDIFFSTORE": (),
    b"ZINTERCARD": (b"LIMIT",),
}


@dataclass(slots=True)
class _Input:
    collection: Collection | None
    weight: float = 1.0

    def length(self) -> int:
        return 0 if self.collection is None else self.collection.length

    async def pages(self, call: Call) -> AsyncIterator[dict[bytes, float]]:
        """All members with their weighted scores."""
        if self.collection is None:
            return
        if self.collection.kind is Kind.SET:
            async for members in chunks(call, await sets.members(self.collection)):
                yield dict.fromkeys(members, self.weight)
        else:
            async for items in SortedSet(self.collection).pages():
                yield {member: _defined(score * self.weight) for score, member in items}

    async def among(self, members: Sequence[bytes]) -> dict[bytes, float]:
        """The weighted scores of the members that the input has."""
        if self.collection is None:
            return {}
        if self.collection.kind is Kind.SET:
            return dict.fromkeys(compress(members, await sets.contains(self.collection, members)), self.weight)
        pairs = zip(members, await SortedSet(self.collection).scores(members), strict=True)
        return {member: score * self.weight for member, score in pairs if score is not None}


@dataclass(slots=True)
class _Arguments:
    inputs: list[_Input]
    aggregate: bytes = b"SUM"
    with_scores: bool = False
    limit: int = 0


async def combine(call: Call, request: Request) -> Reply:
    """All commands of this module."""
    name = request[0].upper()
    arguments = _arguments(call, name, request[1 + name.endswith(b"STORE") :])
    if not (subtracts := name.startswith(b"ZDIFF")):
        arguments.inputs.sort(key=_Input.length)  # Redis adds the scores in this order too
    if name.startswith(b"ZUNION"):
        scores = await _union(call, arguments)
    else:
        scores = await _filter_first(call, arguments, subtracts=subtracts)
    if name == b"ZINTERCARD":
        return min(len(scores), arguments.limit or len(scores))
    items = [Item(scores[member], member) async for members in chunks(call, list(scores)) for member in members]
    if name.endswith(b"STORE"):
        return await store(call, request[1], items)
    return reply_of(call, sorted(items), with_scores=arguments.with_scores)


def _arguments(call: Call, name: bytes, arguments: Sequence[bytes]) -> _Arguments:
    if (count := number_in(arguments[0])) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name.decode().lower()}' command")
    if count >= len(arguments):
        raise CommandError(SYNTAX_ERROR)
    parsed = _Arguments([])
    words = map(bytes.upper, arguments[1 + count :])
    for key in arguments[1 : 1 + count]:
        parsed.inputs.append(_Input(call.store.find(key, Kind.SET if call.store.kind(key) is Kind.SET else Kind.ZSET)))
    for word in words:
        needed = {b"WEIGHTS": count, b"WITHSCORES": 0}.get(word, 1)
        if word not in _OPTIONS[name] or len(values := list(islice(words, needed))) < needed:
            raise CommandError(SYNTAX_ERROR)
        if word == b"WEIGHTS":
            for source, value in zip(parsed.inputs, values, strict=True):
                source.weight = score_in(value, "weight value is not a float")
        elif word == b"LIMIT":
            parsed.limit = count_in(values[0], 0, "ERR LIMIT can't be negative")
        elif word == b"WITHSCORES":
            parsed.with_scores = True
        elif values[0] in _AGGREGATES:
            parsed.aggregate = values[0]
        else:
            raise CommandError(SYNTAX_ERROR)
    return parsed


async def _union(call: Call, arguments: _Arguments) -> dict[bytes, float]:
    scores: dict[bytes, float] = {}
    aggregate = _AGGREGATES[arguments.aggregate]
    time_slice = call.session.share.time_slice()
    for source in arguments.inputs:
        async for page in source.pages(call):
            async for member, score in time_slice.paced(page.items()):
                scores[member] = aggregate(scores[member], score) if member in scores else score
    return scores


async def _filter_first(call: Call, arguments: _Arguments, *, subtracts: bool) -> dict[bytes, float]:
    """An intersection or a difference. Only the first input is scanned."""
    scores: dict[bytes, float] = {}
    aggregate = _AGGREGATES[arguments.aggregate]
    time_slice = call.session.share.time_slice()
    async for page in arguments.inputs[0].pages(call):
        kept = page
        async for source in time_slice.paced(arguments.inputs[1:]):
            found = await source.among(list(kept))
            if subtracts:
                kept = {member: score for member, score in kept.items() if member not in found}
            else:
                kept = {member: aggregate(kept[member], score) for member, score in found.items()}
        scores |= kept
        if 0 < arguments.limit <= len(scores):
            break
    return scores


def _defined(score: float) -> float:
    return 0.0 if isnan(score) else score


COMMANDS: Final = dict.fromkeys(_OPTIONS, Command(combine))
