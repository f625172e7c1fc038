"""The ledger of a test run: every attempted write with its outcome, to check that no acknowledged write is lost.

Each key has one writer, which writes the versions 1, 2, 3, ... Every version is attempted once and ends as
acknowledged, refused (it has no effect) or unknown. At the end of the run a key must contain its newest acknowledged
version, or a version with an unknown outcome, which may have been applied later.
"""

from msgspec import Struct


class Finding(Struct, frozen=True):
    """A key with a wrong value."""

    key: bytes
    wanted: tuple[int, ...]
    """The versions that would have been right; 0 means no value."""
    found: int


class _History(Struct):
    """One key: the number of versions, the newest acknowledged one, and those with an unknown outcome."""

    attempted: int = 0
    acknowledged: int = 0
    unknown: list[int] = []
    open: bool = False


class Ledger:
    """All keys of one run."""

    def __init__(self) -> None:
        self._histories: dict[bytes, _History] = {}

        self.acknowledged = 0
        self.refused = 0
        self.unknown = 0

    def attempt(self, key: bytes) -> int:
        """Begin a write. Returns its version."""
        history = self._histories.setdefault(key, _History())
        assert not history.open, f"{key!r} already has a write under way"
        history.open = True
        history.attempted += 1
        return history.attempted

    def acknowledge(self, key: bytes, version: int) -> None:
        """Record that the write was acknowledged."""
        history = self._end(key, version)
        history.acknowledged = version
        self.acknowledged += 1

    def refuse(self, key: bytes, version: int) -> None:
        """Record that the write was refused and has no effect."""
        self._end(key, version)
        self.refused += 1

    def lose_sight(self, key: bytes, version: int) -> None:
        """Record that the outcome of the write is unknown."""
        self._end(key, version).unknown.append(version)
        self.unknown += 1

    def keys(self) -> list[bytes]:
        """All keys with an attempted write, in the order of first use."""
        return list(self._histories)

    def acknowledged_version(self, key: bytes) -> int:
        """The newest acknowledged version of a key, or 0 if no write was acknowledged."""
        history = self._histories.get(key)
        return 0 if history is None else history.acknowledged

    def is_unknown(self, key: bytes, version: int) -> bool:
        """Whether the outcome of this version is unknown. It may be applied late."""
        history = self._histories.get(key)
        return history is not None and version in history.unknown

    def judge(self, key: bytes, found: int) -> Finding | None:
        """Check the version `found` that a key contains after the last write, where 0 means no value. Returns a finding
        if the version is wrong, otherwise None."""
        history = self._histories[key]
        wanted = (history.acknowledged, *history.unknown)
        return None if found in wanted else Finding(key, wanted, found)

    def _end(self, key: bytes, version: int) -> _History:
        history = self._histories[key]
        assert history.open and version == history.attempted, f"version {version} of {key!r} is not under way"
        history.open = False
        return history


def encode_version(version: int, value_bytes: int) -> bytes:
    """A value of at least `value_bytes` bytes that contains its version."""
    return b"%d|" % version + b"." * max(0, value_bytes - len(b"%d|" % version))


def decode_version(value: bytes | None) -> int:
    """The version in a value; 0 if there is no value.

    Raises:
        ValueError: the value does not come from a writer.
    """
    return 0 if value is None else int(value.partition(b"|")[0])
