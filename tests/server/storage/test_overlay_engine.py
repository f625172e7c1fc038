"""The overlay behaves like an engine with the data of its base, and never changes the base."""

from random import Random

import pytest

from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.overlay_engine import OverlayEngine

CF = ColumnFamily.WRITE


@pytest.mark.parametrize("seed", range(20))
def test_an_overlay_gives_the_results_of_an_engine_and_leaves_its_base_unchanged(seed: int) -> None:
    rng, base, model = Random(seed), MemoryEngine(), MemoryEngine()

    def key() -> bytes:
        return bytes(rng.choices(b"\0abc", k=rng.randint(1, 3)))

    for stored in [key() for _ in range(60)]:
        base.put(CF, stored, b"base")
        model.put(CF, stored, b"base")
    before, overlay = list(base.scan(CF, b"", b"")), OverlayEngine(base)

    for step in range(60):
        one, (start, end) = key(), rng.choice((sorted((key(), key())), (b"", key()), (key(), b"")))
        name, arguments = rng.choice(
            (("put", (one, b"%d" % step)), ("delete", (one,)), ("delete_run", (start, end, 3)))
        )
        assert getattr(overlay, name)(CF, *arguments) == getattr(model, name)(CF, *arguments)
        one = key()
        for read in ("get", "seek", "seek_key", "seek_back"):
            assert getattr(overlay, read)(CF, one) == getattr(model, read)(CF, one)
        for reverse in (False, True):
            assert [*overlay.scan(CF, start, end, reverse=reverse)] == [*model.scan(CF, start, end, reverse=reverse)]
    assert list(base.scan(CF, b"", b"")) == before
