"""The keys that a restore must write early, so that work in the background does not delete what it has restored.

Two kinds of background work delete keys. A *sweep* of a Redis gateway deletes the unused elements of a collection. An
element is unused if the collection's metadata and group records no longer refer to it. The drop of a table deletes keys
as long as the table's definition marks them as being dropped. The records that control these deletions (metadata,
groups and definitions) are called *heads*.

- A key is written in the same commit as its heads, or in a later commit. So background work never uses an old head to
  decide whether to delete a restored key.
- A commit that writes a head conflicts with all deletions that rely on the former head, so these deletions fail. A drop
  conflicts because it has read the definition. A sweep conflicts because it uses the collection's *fence*, a key that
  the commit deletes.
- So a key that already has the backup's value is safe from deletion only after its heads are written. To skip such a
  key, read it in the transaction of its batch, never earlier.
"""

from collections.abc import Iterable, Sequence

from nokv.backup.blocks import KEY, Pair, may_have
from nokv.proto.gateway_keys import FENCE, GENERATION_BYTES, GROUPS, MARK
from nokv.tables.definition import TABLES


def fence_of(key: bytes) -> bytes:
    """The fence that a commit must delete if it writes `key`. Returns b"" unless `key` is a head of a collection."""
    name, mark, rest = key.partition(MARK)
    return name + FENCE if mark and (not rest or rest.startswith(GROUPS, GENERATION_BYTES)) else b""


def may_have_collections(block: Sequence[Pair]) -> bool:
    """False if no key of a block belongs to a Redis collection."""
    return MARK in b"".join(map(KEY, block))


def is_definition(key: bytes) -> bool:
    """Whether the key holds the definition of a table."""
    return key.startswith(TABLES) and key.find(b"/", len(TABLES)) == len(key) - 1


def definitions_in(block: Sequence[Pair]) -> list[Pair]:
    """The definitions of tables among pairs in key order."""
    # A definition is the prefix of all keys of its table, so no key after the first can be a definition in this case.
    first = block[0][0]
    table = first[: first.find(b"/", len(TABLES)) + 1]
    is_one_table = is_definition(table) and block[-1][0].startswith(table)
    candidates = block[:1] if is_one_table or not may_have(block, TABLES) else block
    return [pair for pair in candidates if is_definition(pair[0])]


def early_heads(batches: Iterable[Sequence[Pair]]) -> tuple[list[Pair], list[Pair]]:
    """The heads to write before all batches, in two steps: definitions and metadata, then groups. Only a collection at
    either end of a batch can continue in another batch. The heads of other collections are left out, because one commit
    writes all their keys."""
    first: list[Pair] = []
    groups: list[Pair] = []
    for batch in batches:
        if not may_have_collections(batch):
            first += definitions_in(batch)
            continue
        at_ends = tuple(pair[0].partition(MARK)[0] + MARK for pair in (batch[0], batch[-1]))
        for pair in batch:
            key = pair[0]
            if key.startswith(at_ends) and fence_of(key):
                (first if key in at_ends else groups).append(pair)
            elif is_definition(key):
                first.append(pair)
    return sorted(first), sorted(groups)
