"""Damages a page that is in use, as a faulty disk would. Most bytes of a small data file are free or preallocated, so a
random offset would rarely matter."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final

from nokv.storage.lmdb_engine.file_format.pages import IN_OVERFLOW, PAGE, TREE, PageFile, Record, Tree

PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
TREE_PLACES: Final = ("leaf", "inner", "overflow", "free list")
PLACES: Final = (*TREE_PLACES, "log")
WAYS: Final = ("bit", "header bit", "zeros", "stale")
"""A stale page has an earlier content, as after a write that the disk has lost."""
HEADER_BYTES: Final = 24
"""The header of a page, and its first offsets."""


def used_pages(data_file: Path) -> dict[str, list[int]]:
    """The pages of the newest commit in each of TREE_PLACES. Raises CorruptionError."""
    found: dict[str, list[int]] = {place: [] for place in TREE_PLACES}

    def visit(number: int, height: int, place: str = "") -> None:
        if height > 1:
            found[place or "inner"].append(number)
            for _key, child in file.branch(number):
                visit(child, height - 1, place)
        elif height:
            found[place or "leaf"].append(number)
            for _key, flags, value_bytes, value in file.leaf(number):
                if flags & IN_OVERFLOW:
                    found[place or "overflow"] += file.overflow_pages(int.from_bytes(value, "little"), value_bytes)
                elif flags:
                    tree = Tree(*TREE.unpack(value))
                    visit(tree.root, tree.depth)

    with open(data_file, "rb") as opened, closing(PageFile(data_file, opened.fileno())) as file:
        visit(file.main.root, file.main.depth)
        visit(file.free.root, file.free.depth, "free list")
    return found


def file_of(part: Path, place: str) -> Path:
    """The file of a worker that has one of PLACES."""
    return max((part / "wal").glob("wal-*")) if place == "log" else part / "lmdb" / "data.mdb"


def pages_of(file: Path, place: str) -> list[int]:
    """The pages of one of PLACES in its file."""
    if place == "log":
        return list(range(-(-len(file.read_bytes().rstrip(b"\0")) // PAGE_BYTES)))
    return used_pages(file)[place]


def pages_of_records(data_file: Path) -> dict[bytes, list[tuple[bytes, set[int]]]]:
    """For the name of each database, its keys in order, each with the pages that a read of its record needs."""

    def records(number: int, height: int, above: set[int]) -> Iterator[tuple[Record, set[int]]]:
        path = above | {number}
        if height > 1:
            for _key, child in file.branch(number):
                yield from records(child, height - 1, path)
        elif height:
            yield from ((record, path) for record in file.leaf(number))

    found: dict[bytes, list[tuple[bytes, set[int]]]] = {}
    with open(data_file, "rb") as opened, closing(PageFile(data_file, opened.fileno())) as file:
        for (name, _flags, _bytes, description), _path in records(file.main.root, file.main.depth, set()):
            tree = Tree(*TREE.unpack(description))
            found[name] = []
            for (key, flags, value_bytes, value), path in records(tree.root, tree.depth, set()):
                long = file.overflow_pages(int.from_bytes(value, "little"), value_bytes) if flags else ()
                found[name].append((key, path.union(long)))
    return found


def changed_pages(path: Path, pages: list[int], earlier: bytes) -> list[int]:
    """The pages that had another content in `earlier`, or all if none had. A new page had zeros, which is another
    way."""
    content = path.read_bytes()
    return [one for one in pages if _page(earlier, one) not in (_page(content, one), bytes(PAGE_BYTES), b"")] or pages


def damage_page(path: Path, pages: list[int], way: str, earlier: bytes, random: Random) -> str:
    """Damage one of these pages in one of WAYS, and describe the place. `earlier`: an earlier content of the file."""
    content = path.read_bytes()
    number = random.choice(changed_pages(path, pages, earlier) if way == "stale" else pages)
    page, place = bytearray(_page(content, number)), f"page {number}"
    if way == "zeros":
        page[:] = bytes(len(page))
    elif way == "stale":
        page[:] = _page(earlier, number).ljust(len(page), b"\0")
    else:
        written = [at for at in range(len(page)) if any(page[max(at - 4, 0) : at + 4])]
        at = random.choice(range(min(HEADER_BYTES, len(page))) if way == "header bit" or not written else written)
        page[at] ^= 1 << random.randrange(8)
        place += f", byte {at}"
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), page, number * PAGE_BYTES)
        os.fdatasync(file.fileno())
    return place


def hide_keys(data_file: Path, marker: bytes) -> None:
    """Lower the number of keys in the leaves that contain `marker`, which no ordinary read notices."""
    content = data_file.read_bytes()
    with open(data_file, "r+b", buffering=0) as file:
        for number in used_pages(data_file)["leaf"]:
            if marker in (page := _page(content, number)):
                fewer = PAGE.unpack_from(page)[2] - 2
                os.pwrite(file.fileno(), fewer.to_bytes(2, "little"), number * PAGE_BYTES + PAGE.size - 4)


def _page(content: bytes, number: int) -> bytes:
    return content[number * PAGE_BYTES : (number + 1) * PAGE_BYTES]
