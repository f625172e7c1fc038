"""A B-tree of counts over the positions of a sorted set. A *position* is the subkey of a member in the index by score
(sorted_set.py). The tree converts between positions and ranks, and reads only one node per level and a part of one
bucket for that.

    COUNTS number           for each child of the node, the number of its positions
    CHILDREN number         for each child of the node, its separator and its number

The leaves are *buckets*: ranges of the index by score. A bucket has no record, only an entry in its parent.

- A bucket has at most BUCKET_POSITIONS_MAX positions. A set without a tree is a single bucket.
- A removal only lowers counts and deletes records, so a full disk accepts it (nokv.region.structures).
- A node without positions has no records. Its parent keeps the entry until a split rewrites the parent's children.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, compress, pairwise
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec
from msgspec import Struct

from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import END, encode
from nokv.gateway.types.bounds import Bounds
from nokv.proto.gateway_keys import COUNTS, NODE_NUMBER_BYTES

CHILDREN: Final = b"$"
BUCKET_POSITIONS_MAX: Final = 256
"""Maximum number of positions in a bucket, which is one page of a scan.

A set gets a tree above this length, and loses the tree at half of it.
"""
NODE_CHILDREN_MAX: Final = 256
"""Maximum number of children of a node.

Two levels then hold at least four million positions, and the counts of a node fit into GATEWAY_RECORD_BYTES_MAX.
"""

Change = tuple[bytes, int]
"""A position, and 1 if it was added or -1 if it was removed."""


class Tree(Struct, array_like=True):
    """The part of the index that is stored in the metadata."""

    height: int = 0
    """The levels of nodes. It is 0 if there is no tree."""
    root: int = 0
    last_number: int = 0

    def root_subkeys(self) -> tuple[bytes, ...]:
        """The records that each use of the tree reads."""
        return _subkeys(self.root) if self.height else ()


class Bucket(NamedTuple):
    """The positions with `low <= position < high`, and their ranks."""

    low: bytes
    high: bytes
    ranks: range


class _Entry(NamedTuple):
    """A child in its parent. Buckets have the number 0."""

    separator: bytes
    number: int
    size: int


@dataclass(slots=True)
class _Node:
    number: int
    height: int
    separators: list[bytes]
    """The lower end of each child. The first is empty, because the first child begins where the node begins."""
    children: list[int]
    counts: list[int]

    def range_of(self, at: int, low: bytes, high: bytes) -> tuple[bytes, bytes]:
        """The range of a child, given the range of this node."""
        return self.separators[at] or low, self.separators[at + 1] if at + 1 < len(self.separators) else high


_decode_counts: Final = msgspec.msgpack.Decoder(list[int]).decode
_decode_children: Final = msgspec.msgpack.Decoder(tuple[list[bytes], list[int]]).decode
_decoded: Final = WeakKeyDictionary[Collection, dict[int, _Node]]()
"""The nodes that a transaction has used. The commands of a batch share them."""


class RankIndex:
    """The index of a sorted set during one command. The caller stores `tree` after a change."""

    def __init__(self, collection: Collection, bounds: Bounds, tree: Tree) -> None:
        self._collection: Final = collection
        self._bounds: Final = bounds
        self._tree: Final = tree

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def count_below(self, position: bytes) -> int:
        """The number of stored positions below `position`, which need not be stored itself."""
        if position >= self._bounds.high:
            return self._collection.length
        if position <= self._bounds.low:
            return 0
        number = self._tree.root
        low = b""
        below = 0
        size = self._collection.length
        for height in range(self._tree.height, 0, -1):
            node = await self._node(number, height)
            at = bisect_right(node.separators, position) - 1
            number = node.children[at]
            low = node.separators[at] or low
            size = node.counts[at]
            below += sum(node.counts[:at])
            if not size:
                return below
        return below + len(await self._bounds.scan(self._collection, low, position, size))

    async def bucket_at(self, rank: int) -> Bucket:
        """The bucket that has an existing rank."""
        number = self._tree.root
        low = b""
        high = END
        ranks = range(self._collection.length)
        for height in range(self._tree.height, 0, -1):
            node = await self._node(number, height)
            starts = list(accumulate(node.counts, initial=ranks.start))
            at = bisect_right(starts, rank) - 1
            number = node.children[at]
            ranks = range(starts[at], starts[at + 1])
            low, high = node.range_of(at, low, high)
        return Bucket(low, high, ranks)

    async def has_all_nodes(self) -> bool:
        """Whether the records of all nodes exist."""
        numbers = [self._tree.root]
        for height in range(self._tree.height, 0, -1):
            if None in await self._collection.get_many([subkey for one in numbers for subkey in _subkeys(one)]):
                return False
            nodes = [await self._node(number, height) for number in numbers]
            numbers = [child for node in nodes for child in compress(node.children, node.counts)]
        return True

    @cached_property
    def _nodes(self) -> dict[int, _Node]:
        return _decoded.get(self._collection) or _decoded.setdefault(self._collection, {})

    async def _node(self, number: int, height: int) -> _Node:
        nodes = self._nodes
        if number not in nodes:
            counts, children = await self._collection.get_many(_subkeys(number))
            assert counts is not None and children is not None, f"node {number} of the rank index is missing"
            nodes[number] = _Node(number, height, *_decode_children(children), _decode_counts(counts))
        return nodes[number]

    # ---- changes ----------------------------------------------------------------------------------------------------

    async def update(self, changes: Sequence[Change]) -> None:
        """Count changes. REQUIRES: the elements, the length and the bounds already include them."""
        tree = self._tree
        length = self._collection.length
        if not tree.height:
            siblings = await self._split_bucket(b"", END, length) if length > BUCKET_POSITIONS_MAX else []
        elif length <= BUCKET_POSITIONS_MAX // 2:
            await self._delete_subtree(tree.root, tree.height)
            tree.root = tree.height = 0
            return
        else:
            root = await self._node(tree.root, tree.height)
            siblings = await self._update_node(root, b"", END, changes)
            if tree.height > 1 and length in root.counts:  # one child has all positions
                self._delete_node(tree.root)
                tree.root = root.children[root.counts.index(length)]
                tree.height = tree.height - 1
        while siblings:
            first = _Entry(b"", tree.root, length - sum(sibling.size for sibling in siblings))
            tree.root = self._new_number()
            tree.height = tree.height + 1
            siblings = self._write_nodes(tree.root, tree.height, [first, *siblings])

    async def _update_node(self, node: _Node, low: bytes, high: bytes, changes: Sequence[Change]) -> list[_Entry]:
        """Apply changes to a node. Returns the nodes that were split off, which the caller adds to the parent."""
        groups: dict[int, list[Change]] = {}
        for change in changes:
            groups.setdefault(bisect_right(node.separators, change[0]) - 1, []).append(change)
        if node.height > 1:
            await self._prefetch([node.children[at] for at in groups])

        added: list[_Entry] = []
        is_changed = False
        for at, group in groups.items():
            size = node.counts[at] + sum([step for _, step in group])
            siblings = None
            if node.height > 1:
                child = await self._child_to_update(node, at)
                siblings = await self._update_node(child, *node.range_of(at, low, high), group)
            elif size > BUCKET_POSITIONS_MAX:
                siblings = await self._split_bucket(*node.range_of(at, low, high), size)
            if siblings:
                added += siblings
                size -= sum(sibling.size for sibling in siblings)
            is_changed |= size != node.counts[at]
            node.counts[at] = size

        if added:
            kept = [
                entry for entry in map(_Entry, node.separators, node.children, node.counts, strict=False) if entry.size
            ]
            return self._write_nodes(node.number, node.height, sorted(kept + added))
        if not any(node.counts):
            self._delete_node(node.number)
        elif is_changed:
            self._collection.put(COUNTS + node.number.to_bytes(NODE_NUMBER_BYTES), encode(node.counts))
        return []

    async def _prefetch(self, numbers: Sequence[int]) -> None:
        """Read the records of these nodes in one round trip, unless the transaction has used them already."""
        unread = [number for number in numbers if number not in self._nodes]
        if unread:
            await self._collection.get_many([subkey for number in unread for subkey in _subkeys(number)])

    async def _child_to_update(self, node: _Node, at: int) -> _Node:
        """A child of a node. A child without positions has no records, so it is created first."""
        if not node.counts[at]:
            empty = _Entry(b"", self._new_number() if node.height > 2 else 0, 0)
            self._write_nodes(node.children[at], node.height - 1, [empty])
        return await self._node(node.children[at], node.height - 1)

    async def _split_bucket(self, low: bytes, high: bytes, size: int) -> list[_Entry]:
        """Split a bucket into equal parts. Returns the entries for all parts except the first."""
        parts = _even_parts(size, BUCKET_POSITIONS_MAX)
        entries = []
        pairs = await self._bounds.scan(self._collection, low, high, parts[-1][0] + 1)
        for start, stop in parts[1:]:
            before = pairs[start - 1][0]
            first = pairs[start][0]
            prefixes = (first[:length] for length in range(1, len(first) + 1))
            entries.append(_Entry(next(prefix for prefix in prefixes if prefix > before), 0, stop - start))
        return entries

    def _write_nodes(self, number: int, height: int, entries: Sequence[_Entry]) -> list[_Entry]:
        """Store entries in the node `number`, and in new nodes if they are too many. Returns the new nodes."""
        nodes = self._nodes
        written = []
        for start, stop in _even_parts(len(entries), NODE_CHILDREN_MAX):
            number = self._new_number() if start else number
            separators, children, counts = zip(*entries[start:stop], strict=True)
            node = nodes[number] = _Node(number, height, [b"", *separators[1:]], list(children), list(counts))
            for subkey, value in zip(_subkeys(number), (node.counts, (node.separators, node.children)), strict=True):
                self._collection.put(subkey, encode(value))
            written.append(_Entry(separators[0], number, sum(counts)))
        return written[1:]

    def _new_number(self) -> int:
        self._tree.last_number += 1
        return self._tree.last_number

    async def _delete_subtree(self, number: int, height: int) -> None:
        if height > 1:
            node = await self._node(number, height)
            for child, size in zip(node.children, node.counts, strict=True):
                if size:
                    await self._delete_subtree(child, height - 1)
        self._delete_node(number)

    def _delete_node(self, number: int) -> None:
        self._nodes.pop(number, None)
        for subkey in _subkeys(number):
            self._collection.delete(subkey)


def _subkeys(number: int) -> tuple[bytes, bytes]:
    suffix = number.to_bytes(NODE_NUMBER_BYTES)
    return COUNTS + suffix, CHILDREN + suffix


def _even_parts(size: int, size_max: int) -> list[tuple[int, int]]:
    """Divide `range(size)` into the fewest parts of at most `size_max`. Returns the start and stop of each."""
    count = -(-size // size_max)
    return list(pairwise(size * part // count for part in range(count + 1)))
