"""Makes the databases of a gateway equal to those of a Redis. A run writes the keys that differ and then compares all
keys, so it keeps no state, and a further run repairs whatever an interruption has left.

The `async` methods do not run under asyncio. Each key has a coroutine, and `servers.together` advances many of these
coroutines in rounds. So the code handles one key at a time, but the commands for many keys share a round trip.
"""

import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from nokv.gateway.databases import DATABASES, PREFIX
from nokv.proto.key_text import escaped
from nokv.redis_copy.servers import BusyError, Command, CopyError, RefusedError, Server, together
from nokv.redis_copy.values import PAGE_BYTES, PAGE_ITEMS, Part, ms_of, parts_of

WORD_BYTES_MAX: Final = 16 << 20
"""The longest argument that a gateway accepts. A whole request may have twice this size (nokv.gateway.resp)."""
ATTEMPTS: Final = 10
PTTL_ERROR_MS: Final = 100
"""The tolerance for comparing expiry times from a source before Redis 7.

Such an expiry time is the sum of the replies to TIME and PTTL, and so varies between reads.
"""


class Copier:
    """One run of a copy. `report` gets a line for each problem or note, and `progress` is called often. The methods
    raise CopyError."""

    def __init__(self, source: Server, target: Server, report: Callable[[str], None], progress: Callable[[], None]):
        self._source = source
        self._target = target
        self._report = report
        self._progress = progress
        self.counts: Final = Counter[str]()
        self.problems: Final[dict[str, str]] = {}
        self._number = 0
        self._info: Final[str] = source.call(b"INFO").decode(errors="replace")
        if "server_name:nokv" in self._info or b"server_name:nokv" not in target.call(b"INFO", b"server"):
            raise CopyError("the source is NoKV, or the target is not: give the URL of Redis, then that of the gateway")
        if state := re.search(r"\w+_mode:(cluster|sentinel)|master_link_status:down|\bloading:1", self._info):
            raise CopyError(f"the source reports {state[0]}, so it lacks keys: use a single server that has all keys")
        if source.database is None and target.database is not None:
            raise CopyError("only the URL of the target names a database: name one in both URLs, or in neither")
        self._is_exact: Final = not isinstance(source.send([(b"PEXPIRETIME", b"key")])[0], RefusedError)
        self._sizes: Final = {int(number): int(keys) for number, keys in re.findall(r"db(\d+):keys=(\d+)", self._info)}
        numbers = range(DATABASES) if source.database is None else [source.database]
        self._databases: Final = {one: one if target.database is None else target.database for one in numbers}
        self.total: Final = sum(self._sizes.get(one, 0) for one in numbers)

    def run(self, *, writes: bool = True, replaces: bool = False, deletes: bool = False) -> None:
        """Copy the keys, and then compare both servers.

        Args:
            writes: if False, no keys are copied.
            replaces: accept a target that already has keys.
            deletes: remove keys from the target that the source lacks.
        """
        if deletes and not self.total:
            raise CopyError("the source has no keys, so --delete would only empty the target: check the source's URL")
        if writes and not replaces:
            self._scan(self._target, self._refuse_keys, "listed")
        self._name_omissions()
        if deletes:  # delete first, because a full target needs the freed space for the writes
            self._scan(self._target, partial(self._find_extra, deletes=True), "listed")
        if writes:
            self._scan(self._source, partial(self._visit, writes=True), "read")
        self._scan(self._source, partial(self._visit, writes=False), "compared")
        self._scan(self._target, partial(self._find_extra, deletes=deletes), "listed")

    def _refuse_keys(self, keys: list[bytes]) -> None:
        raise CopyError(
            f"database {self._databases[self._number]} of the target has keys, such as {escaped(keys[0]):.80}: "
            "--replace overwrites keys of the same name, and continues an earlier copy"
        )

    def _name_omissions(self) -> None:
        for number in sorted(self._sizes.keys() - self._databases.keys()):
            if self._source.database is None:
                self._problem(f"db {number}", f"NoKV has {DATABASES} databases; copy it to a lower number")
            else:
                self._report(f"note: db {number} has keys too, but the URL selects db {self._source.database}")
        for text in re.findall(r"db(\d+):.*(?:subexpiry|volatile_items)=[1-9]", self._info):
            if int(text) in self._databases:
                self._problem(f"db {text}", "the expiry times of hash fields are not copied")
        if re.search(r"number_of_functions:[1-9]", self._info):
            self._report("note: the source has functions, which NoKV does not support")

    def _problem(self, subject: str, text: str) -> None:
        if subject not in self.problems:
            self.problems[subject] = text
            self._report(f"{subject}: {text}")

    def _named(self, key: bytes) -> str:
        return f'db {self._number} "{escaped(key)}"'

    def _scan(self, server: Server, visit: Callable[[list[bytes]], None], counter: str) -> None:
        """Call `visit` with each page of a server's keys, in all databases of the copy. The number of keys is added to
        `counts[counter]`."""
        for number, other in self._databases.items():
            self._number = number
            self._target.call(b"SELECT", b"%d" % other)
            refusal = self._source.send([(b"SELECT", b"%d" % self._number)])[0]
            if isinstance(refusal, RefusedError) and self._number:
                if self._source.database is None and self._number not in self._sizes:
                    continue  # the source has fewer databases than NoKV
                raise CopyError(str(refusal))
            cursor = None
            while cursor != b"0":
                cursor, keys = _retried(server.call, b"SCAN", cursor or b"0", b"COUNT", b"%d" % PAGE_ITEMS)
                if keys := sorted(set(keys)):
                    _retried(visit, keys)
                self.counts[counter] += len(keys)
                self._progress()

    def _visit(self, keys: list[bytes], *, writes: bool) -> None:
        """Compare one page of the source's keys with the target. With `writes`, copy the keys that differ, and
        otherwise report them.

        The keys are handled in groups, which limits the data in memory: a group ends when the estimated sizes of its
        keys reach PAGE_BYTES. If the target has none of the keys, they are copied without a comparison.
        """
        sizes = self._source.send([(b"MEMORY", b"USAGE", key) for key in keys])
        are_new = writes and self._target.send([(b"EXISTS", *keys)]) == [0]
        jobs = []
        total_bytes = 0
        for key, size in zip(keys, sizes, strict=True):
            # Assume a size if MEMORY USAGE gives none, because some providers disable that command.
            size_bytes = size if isinstance(size, int) else PAGE_BYTES // 16
            jobs.append(self._visit_key(key, size_bytes, writes=writes, is_new=are_new))
            if (total_bytes := total_bytes + size_bytes) >= PAGE_BYTES:
                together(jobs)
                jobs = []
                total_bytes = 0
        together(jobs)

    async def _visit_key(self, key: bytes, size_bytes: int, *, writes: bool, is_new: bool) -> None:
        try:
            if key.startswith(PREFIX) and not self._databases[self._number]:
                raise RefusedError("NoKV keeps its other databases under this prefix")
            if not is_new and not await self._difference(key, size_bytes):
                return
            if writes:
                await self._write(key, size_bytes)
            # Compare again, because the key may have expired between the reads of the source and of the target.
            elif difference := await self._difference(key, size_bytes):
                self._problem(self._named(key), difference)
        except RefusedError as error:
            self._problem(self._named(key), f"not copied: {error}")

    async def _parts(self, key: bytes, size_bytes: int) -> AsyncIterator[Part]:
        """Read a key from the source, and yield the parts of its value, followed by a part for its expiry time.

        Yields nothing if the key no longer exists. `size_bytes` is the estimated size of the value, which decides how
        many elements of a collection are read together.
        """
        expiry = b"PEXPIRETIME", key
        kind, at_ms, *now = await self._source.ask(
            (b"TYPE", key), *([expiry] if self._is_exact else [(b"PTTL", key), (b"TIME",)])
        )
        at_ms, error_ms = (at_ms + ms_of(*now), PTTL_ERROR_MS) if now and at_ms >= 0 else (at_ms, 0)
        writes: list[Command] = []
        if kind == b"none" or at_ms == -2:
            return
        if kind == b"string":
            (value,) = await self._source.ask((b"GETRANGE", key, b"0", b"%d" % WORD_BYTES_MAX))
            write = b"SET", key, value, *((b"PXAT", b"%d" % at_ms) if at_ms > 0 else ())
            yield Part("value", [write], (b"GET", key), value)
        else:
            async for part in parts_of(self._source, key, kind, size_bytes):
                yield part
                self._progress()
            writes = [(b"PEXPIREAT", key, b"%d" % at_ms)] if at_ms > 0 else []
        yield Part("expiry time", writes, expiry, True, lambda found_ms: abs(found_ms - at_ms) <= error_ms)

    async def _difference(self, key: bytes, size_bytes: int) -> str:
        """Describe the first difference between the source's and the target's value of a key, or the refusal that
        prevented the comparison. Returns "" if the values are equal, or if the source no longer has the key."""
        try:
            async for part in self._parts(key, size_bytes):
                (reply,) = await self._target.ask(_checked(part.probe))
                if part.view(reply) != part.expected:
                    return "missing in the target" if reply in (None, 0) else f"differs in its {part.subject}"
        except RefusedError as error:
            return str(error)
        return ""

    async def _write(self, key: bytes, size_bytes: int) -> None:
        is_partial = False
        try:
            async for part in self._parts(key, size_bytes):
                if part.writes:
                    await self._target.ask(*map(_checked, part.writes))
                    is_partial = True
                if isinstance(part.expected, bytes) and part.expected.startswith((b"HYLL\0\0", b"HYLL\1\0")):
                    self._report(f"note: {self._named(key)} is a HyperLogLog, for which NoKV has no commands")
        except RefusedError:
            if is_partial:
                await self._target.ask((b"DEL", key))
            raise
        self.counts["written"] += 1

    def _find_extra(self, keys: list[bytes], *, deletes: bool) -> None:
        if self._source.call(b"EXISTS", *keys) == len(keys):
            return
        replies = self._source.send([(b"EXISTS", key) for key in keys])
        extra = [key for key, reply in zip(keys, replies, strict=True) if reply == 0]
        if deletes and extra:
            self.counts["deleted"] += self._target.call(b"DEL", *extra)
        for key, reply in zip(extra, self._target.send([(b"EXISTS", key) for key in extra]), strict=True):
            if reply:
                self._problem(self._named(key), "only in the target")


def _checked(command: Command) -> Command:
    size_bytes = sum(map(len, command))
    if size_bytes > WORD_BYTES_MAX and max(size_bytes // 2, *map(len, command)) > WORD_BYTES_MAX:
        raise RefusedError(f"a string or an element has more than {WORD_BYTES_MAX >> 20} MiB")
    return command


def _retried(function: Callable[..., Any], *arguments: object) -> Any:
    for attempt in range(ATTEMPTS - 1):
        with suppress(BusyError):
            return function(*arguments)
        time.sleep(attempt)
    return function(*arguments)
