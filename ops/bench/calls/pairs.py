"""The keys and values of single puts and gets, which are the same for NoKV and etcd."""

from random import Random

from nokv.cli.bench.load import key_of
from ops.bench.comparison.cases import Layout


class Pairs:
    """Chooses the keys and the value of one client process."""

    def __init__(self, layout: Layout, random: Random) -> None:
        self._keys = layout.keys
        self._random = random
        self.value = random.randbytes(layout.value_bytes)

    def any_key(self) -> bytes:
        """A random key of the store."""
        return key_of(int(self._random.random() * self._keys))

    def is_value(self, value: bytes | None) -> bool:
        """Whether a get has returned a value of the right length."""
        return value is not None and len(value) == len(self.value)
