"""Generates the blocking client (`_sync`) from the asynchronous one (`_async`) by removing the awaits.

`nokv.recipes` and `nokv.tables` have two such directories, too.

Usage: `python ops/unasync.py` writes the files. With `--check` it only compares them and exits with 1 if they
differ.

Two clients written by hand would drift apart, and a blocking wrapper around an event loop in a thread costs 20 to 30
µs per call. Only the words in WORDS are replaced. Some modules cannot be derived. They have twins with equal
interfaces, which are written by hand: `async_net` and `blocking_net`, `async_background` and `blocking_background`,
`async_oracle` and `blocking_oracle`, `async_coalescer` and `blocking_coalescer`, `async_space` and `blocking_space`,
`async_watch` and `blocking_watch`, `async_helper` and `blocking_helper`.
"""

import re
import sys
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).parents[1] / "nokv"
SOURCE: Final = PACKAGE / "client" / "_async"
TARGET: Final = PACKAGE / "client" / "_sync"
RECIPES: Final = PACKAGE / "recipes"
TABLES: Final = PACKAGE / "tables"

HEADER: Final = "# Generated from _async/{name} by `python ops/unasync.py`. Do not edit.\n# fmt: off\n# ruff: noqa\n"

WORDS: Final = (
    (r"async def", "def"),
    (r"async with", "with"),
    (r"async for", "for"),
    (r"await ", ""),
    (r"`async for`", "`for`"),
    (r"Awaitable[R]", "R"),
    (r"Awaitable[T]", "T"),
    (r"Awaitable[Reached]", "Reached"),
    (r"Awaitable[bytes | None]", "bytes | None"),
    (r"Awaitable[Answer]", "Answer"),
    (r"Awaitable[float | None]", "float | None"),
    (r"Awaitable[float]", "float"),
    (r"Awaitable[int]", "int"),
    (r"Awaitable[None]", "None"),
    (r"anext", "next"),
    (r"check_async", "check_blocking"),
    (r"AbstractAsyncContextManager", "AbstractContextManager"),
    (r"AsyncAccess", "Access"),
    (r"AsyncAttempt", "Attempt"),
    (r"AsyncAttempts", "Attempts"),
    (r"AsyncClient", "Client"),
    (r"AsyncCluster", "Cluster"),
    (r"AsyncCoalescer", "BlockingCoalescer"),
    (r"AsyncCommitUnknownError", "CommitUnknownError"),
    (r"AsyncBackgroundTask", "BlockingBackgroundTask"),
    (r"AsyncCachedSpace", "CachedSpace"),
    (r"AsyncHelper", "BlockingHelper"),
    (r"AsyncIterator", "Iterator"),
    (r"AsyncJob", "Job"),
    (r"AsyncJobs", "Jobs"),
    (r"AsyncKeyScan", "KeyScan"),
    (r"AsyncElection", "Election"),
    (r"AsyncLease", "Lease"),
    (r"AsyncLoader", "Loader"),
    (r"AsyncLock", "Lock"),
    (r"AsyncLocks", "Locks"),
    (r"AsyncNet", "BlockingNet"),
    (r"AsyncOracle", "BlockingOracle"),
    (r"AsyncQueue", "Queue"),
    (r"AsyncReadable", "Readable"),
    (r"AsyncRegistration", "Registration"),
    (r"AsyncScan", "Scan"),
    (r"AsyncSelection", "Selection"),
    (r"AsyncSnapshot", "Snapshot"),
    (r"AsyncSpace", "Space"),
    (r"AsyncSpaceCalls", "SpaceCalls"),
    (r"AsyncSpaceScan", "SpaceScan"),
    (r"AsyncStore", "Store"),
    (r"AsyncTable", "Table"),
    (r"AsyncTxn", "Txn"),
    (r"AsyncTxnScan", "TxnScan"),
    (r"AsyncView", "View"),
    (r"AsyncWatch", "Watch"),
    (r"AsyncWatches", "BlockingWatches"),
    (r"AsyncWritable", "Writable"),
    (r"Dial", "BlockingDial"),
    (r"StopAsyncIteration", "StopIteration"),
    (r"__aenter__", "__enter__"),
    (r"__aexit__", "__exit__"),
    (r"__aiter__", "__iter__"),
    (r"__anext__", "__next__"),
    (r"_async", "_sync"),
    (r"async_coalescer", "blocking_coalescer"),
    (r"async_background", "blocking_background"),
    (r"async_helper", "blocking_helper"),
    (r"async_net", "blocking_net"),
    (r"async_oracle", "blocking_oracle"),
    (r"async_space", "blocking_space"),
    (r"async_watch", "blocking_watch"),
    (r"A client for one event loop, that of its first call. It connects with the first call.",
     "A client for any number of threads. Each thread has its own connections, made with its first call."),
    (r"The iterator belongs to one task.", "The iterator belongs to one thread."),
    (r"It belongs to the first task that uses it.", "It belongs to the first thread that uses it."),
    (r"used by another event loop", "used by the child of a fork"),
    (r"in the task of the transaction", "in the thread of the transaction"),
)  # fmt: skip

# Longest first, so that a sentence is replaced before a word inside it. Only whole words match.
_PATTERN: Final = re.compile(
    "|".join(
        (r"(?<!\w)" if word[0].isalnum() or word[0] == "_" else "")
        + re.escape(word)
        + (r"(?!\w)" if word[-1].isalnum() or word[-1] == "_" else "")
        for word, _ in sorted(WORDS, key=lambda pair: -len(pair[0]))
    )
)
_REPLACEMENT: Final = dict(WORDS)


def blocking(source: str) -> str:
    """The blocking version of a module's source."""
    return _PATTERN.sub(lambda match: _REPLACEMENT[match.group()], source)


def generated() -> dict[Path, str]:
    """The expected text of every generated file."""
    found = {}
    for source, target, subject in (
        (SOURCE, TARGET, "The blocking client"),
        (RECIPES / "_async", RECIPES / "_sync", "The recipes for threads"),
        (TABLES / "_async", TABLES / "_sync", "Tables for threads"),
    ):
        for path in sorted(source.rglob("*.py")):
            name = path.relative_to(source)
            found[target / name] = HEADER.format(name=name.as_posix()) + blocking(path.read_text())
        found[target / "__init__.py"] = f'"""{subject}, generated from `_async` by `ops/unasync.py`."""\n'
    return found


def main(arguments: list[str]) -> int:
    """Write the files, or compare them with --check. Returns the exit code."""
    wanted = generated()
    stale = [path for path, text in wanted.items() if not path.exists() or path.read_text() != text]
    directories = {path.parent for path in wanted}
    stale += [path for directory in directories for path in directory.glob("*.py") if path not in wanted]
    if "--check" in arguments:
        for path in stale:
            print(f"{path} differs from the code in _async: run python ops/unasync.py", file=sys.stderr)
        return 1 if stale else 0
    for directory in directories:
        directory.mkdir(parents=True, exist_ok=True)
    for path in stale:
        if path in wanted:
            path.write_text(wanted[path])
        else:
            path.unlink()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
