"""Plays MVCC scenario files on any backend. The same scenarios must pass with the functions in this process and with a
real cluster.

A file is {"suite", "cases"}, a case {"name", "why", "steps"}, and a step {"op", arguments, "expect"} and optionally
"as". `play` resolves keys, values, timestamps and names, passes each step to the backend, and compares the outcome.

`python -m tests.server.mvcc.scenarios.player [--in-process] FILE...` plays the files on a real cluster with one node
and one region, which the program starts. By default it plays all files of the project. The program prints "N passed, N
failed" and exits with 3 if a case failed.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

from nokv.proto.ids import LATEST, TS_LOGICAL_BITS, Ts, physical_ms, ts_of

CASES = Path(__file__).parent / "files"
LOGICAL_MAX: Final = (1 << TS_LOGICAL_BITS) - 1
TIME_MS_MAX: Final = physical_ms(LATEST)
"""Physical part of the highest timestamp."""

Outcome = dict[str, Any]
"""The outcome of a step in the terms of the scenario files. Keys and values are bytes, and timestamps are integers."""
Resolve = Callable[[Any], Any]


class Backend(Protocol):
    """Executes the operations of the scenario files."""

    def reset(self, case: dict[str, Any]) -> int:
        """Start with a store that has no keys, locks, rollback records and remembered reads.

        Returns the milliseconds that must be added to every physical time of this case.
        """
        ...

    def run(self, op: str, arguments: dict[str, Any]) -> Outcome:
        """Execute one operation. Keys and values are bytes, and timestamps are integers. Optional arguments may be
        missing."""
        ...


class Failure(Exception):
    """A step did not have its expected outcome."""


class LostAnswer(Exception):
    """The reply to a step was lost. The effect of the step is unknown, so the case must be played again from the
    start."""


TRIES: Final = 3
"""How often a case is played again after lost replies, before it counts as failed."""


def play(
    files: Iterable[Path],
    backend: Backend,
    report: Callable[[str], None] = lambda line: None,
    *,
    offset_ms: int = 0,
) -> tuple[int, int]:
    """Play every case of the files. Returns (passed, failed). `report` receives a line for each failed case.

    `offset_ms` is added to every physical time, because a cluster has its own clock and safe point.
    """
    passed = failed = 0
    for file in files:
        for case in load(file):
            try:
                _play_answered(case, backend, offset_ms)
                passed += 1
            except Failure as failure:
                failed += 1
                report(f"{file.name}: {case['name']}: {failure}")
    return passed, failed


def _play_answered(case: dict[str, Any], backend: Backend, offset_ms: int) -> None:
    """Play a case. After a lost reply, play the case again."""
    for _ in range(TRIES):
        try:
            return play_case(case, backend, offset_ms=offset_ms)
        except LostAnswer as error:
            lost = error
    raise Failure(f"no answer in {TRIES} attempts: {lost}")


def load(file: Path) -> list[dict[str, Any]]:
    """The cases of one file."""
    cases: list[dict[str, Any]] = json.loads(file.read_text())["cases"]
    return cases


def play_case(case: dict[str, Any], backend: Backend, *, offset_ms: int = 0) -> None:
    """Play one case from the start. `offset_ms` is added to the physical part of every timestamp.

    Raises:
        Failure: at the first step with another outcome.
    """
    offset_ms += backend.reset(case)
    names: dict[str, int] = {}
    for number, step in enumerate(case["steps"], 1):
        resolve_ts = _timestamps(names, offset_ms)
        arguments = {
            name: _ARGUMENTS.get(name, _plain)(resolve_ts)(value)
            for name, value in step.items()
            if name not in ("op", "expect", "as")
        }
        outcome = backend.run(step["op"], arguments)
        if not matches(step["expect"], outcome, resolve_ts):
            raise Failure(f"step {number} {step['op']}: expected {step['expect']}, got {outcome}")
        if "as" in step:
            names[step["as"]] = outcome["commit_ts"]


# ---- matching -------------------------------------------------------------------------------------------------------


def matches(expect: dict[str, Any], outcome: Outcome, resolve_ts: Resolve) -> bool:
    """Whether the outcome has all expected fields. A result never matches an expected error, and an error never
    matches an expected result."""
    if "any" in expect:
        return any(matches(member, outcome, resolve_ts) for member in expect["any"])
    if _is_error(expect) != _is_error(outcome):
        return False
    return all(_field_matches(name, wanted, outcome, resolve_ts) for name, wanted in expect.items())


def _is_error(outcome: Outcome) -> bool:
    return "error" in outcome or "errors" in outcome


def _field_matches(name: str, wanted: Any, outcome: Outcome, resolve_ts: Resolve) -> bool:
    if name == "commit_ts_gt":
        return "commit_ts" in outcome and outcome["commit_ts"] > resolve_ts(wanted)
    if name not in outcome:
        return False
    found = outcome[name]
    if name == "errors":
        allowed = [{"kind": error["kind"], "key": to_bytes(error["key"])} for error in wanted]
        return bool(found) and all(error in allowed for error in found)
    if name == "lock":
        return all(
            field in found and found[field] == _lock_field(field, value, resolve_ts) for field, value in wanted.items()
        )
    if name == "values":
        return bool(found == [_maybe_bytes(value) for value in wanted])
    if name == "pairs":
        return bool(found == [(to_bytes(key), _maybe_bytes(value)) for key, value in wanted])
    if name in ("key", "value"):
        return bool(found == to_bytes(wanted))
    if name in ("commit_ts", "start_ts", "min_commit_ts"):
        return bool(found == resolve_ts(wanted))
    return bool(found == wanted)


def _lock_field(field: str, value: Any, resolve_ts: Resolve) -> Any:
    if field in ("key", "primary"):
        return to_bytes(value)
    return value if field == "ttl" else resolve_ts(value)


# ---- values in the files --------------------------------------------------------------------------------------------


def to_bytes(text: str) -> bytes:
    """The bytes of a text in a scenario file. A text that begins with "hex:" is hexadecimal."""
    return bytes.fromhex(text[4:]) if text.startswith("hex:") else text.encode()


def _maybe_bytes(text: str | None) -> bytes | None:
    return None if text is None else to_bytes(text)


def _timestamps(names: dict[str, int], offset_ms: int) -> Resolve:
    """Parses `p`, "p.l", "$name" and "$name+n" into timestamps. The integer 0 means zero.

    Times so near the highest timestamp that the offset does not fit stay as they are.
    """

    def shifted(time_ms: int) -> int:
        return time_ms + offset_ms if time_ms + offset_ms <= TIME_MS_MAX else time_ms

    def resolve(word: int | str) -> int:
        ts = parse(word)
        if ts > LATEST:
            raise Failure(f"{word!r} is above the highest timestamp, {TIME_MS_MAX}.{LATEST & LOGICAL_MAX}")
        return ts

    def parse(word: int | str) -> int:
        if word == 0:
            return 0
        if isinstance(word, int):
            return ts_of(shifted(word))
        if word.startswith("$"):
            name, _, more = word[1:].partition("+")
            return Ts(names[name] + int(more or 0))
        physical, _, logical = word.partition(".")
        return ts_of(shifted(int(physical)), int(logical or 0))

    return resolve


def _plain(_: Resolve) -> Resolve:
    return lambda value: value


def _bytes(_: Resolve) -> Resolve:
    return to_bytes


def _list_of_bytes(_: Resolve) -> Resolve:
    return lambda texts: [to_bytes(text) for text in texts]


def _mutations(_: Resolve) -> Resolve:
    return lambda mutations: [(op, *map(to_bytes, rest)) for op, *rest in mutations]


def _ts(resolve_ts: Resolve) -> Resolve:
    return resolve_ts


_ARGUMENTS: dict[str, Callable[[Resolve], Resolve]] = {
    "mutations": _mutations,
    **dict.fromkeys(("key", "primary", "start", "end"), _bytes),
    "keys": _list_of_bytes,
    **dict.fromkeys(
        (
            "ts",
            "start_ts",
            "commit_ts",
            "min_commit_ts",
            "lock_ts",
            "caller_start_ts",
            "current_ts",
            "safe_point",
        ),
        _ts,
    ),
}


# ---- the program ----------------------------------------------------------------------------------------------------


def main(arguments: Sequence[str]) -> int:
    """Play the given files, or those of the project by default. Returns the exit code: 0 for success, 2 for an invalid
    file, 3 for a failed case."""
    parser = argparse.ArgumentParser(prog="./run mvcc-cases", description="Play transaction scenarios.")
    parser.add_argument("files", nargs="*", type=Path, metavar="FILE", help="scenario files; default: the suite's own")
    parser.add_argument(
        "--in-process", action="store_true", help="play against the evaluation functions instead of a real cluster"
    )
    options = parser.parse_args(arguments)
    files = options.files or sorted(CASES.glob("*.json"))
    for file in files:
        try:
            load(file)
        except (OSError, ValueError, KeyError, TypeError) as error:
            print(f"error: {file} is no scenario file: {error!r}", file=sys.stderr)
            return 2
    passed, failed = _play_in_process(files) if options.in_process else _play_on_cluster(files)
    print(f"{passed} passed, {failed} failed")
    return 3 if failed else 0


def _play_in_process(files: Sequence[Path]) -> tuple[int, int]:
    from tests.server.mvcc.backends.backend import LocalBackend

    return play(files, LocalBackend(), print)


def _play_on_cluster(files: Sequence[Path]) -> tuple[int, int]:
    from tests.server.mvcc.backends.rpc_backend import RpcBackend

    with RpcBackend() as backend:
        return play(files, backend, print)


if __name__ == "__main__":
    # import the module again, because backends raise the exceptions of the imported module, not of `__main__`
    from tests.server.mvcc.scenarios import player

    sys.exit(player.main(sys.argv[1:]))
