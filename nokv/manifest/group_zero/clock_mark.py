"""Records how the time of the cluster relates to the clock of this node. If the oracle is lost, a recovery uses this
record (the *mark*) to estimate how far the oracle had advanced, even if the surviving node's clock is behind.

The record belongs to this store and is not replicated.

Grammar (integers big-endian)::

    mark := u64(end of the oracle's window) u64(wall clock in milliseconds when this store learned of that window)
"""

from struct import Struct as Layout
from typing import Final

from nokv.control.replicated.state import ControlState
from nokv.proto.ids import Ts, physical_ms
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, Reader

_KEY: Final = keys.placement_key(b"w")
_MARK: Final = Layout(">QQ")


class ClockMark:
    """Writes the mark whenever the oracle has a new window."""

    def __init__(self, engine: Engine, state: ControlState) -> None:
        self._engine: Final = engine
        self._state: Final = state
        self._seen = state.tso_ahead

    def tick(self, wall_ms: int, *, has_leader: bool) -> None:
        """Write the mark if the oracle has a new window. REQUIRES: the engine is writable.

        A window that is applied while there is no leader comes from the replay of the log. Such a window gets no mark,
        because the mark would pair an old window with the current time.
        """
        if self._state.tso_ahead != self._seen:
            self._seen = self._state.tso_ahead
            if has_leader:
                self._engine.put(ColumnFamily.META, _KEY, _MARK.pack(self._seen, wall_ms))


def window_age_ms(reader: Reader, window_end: Ts, wall_ms: int) -> int:
    """The time since the oracle got the window that ends at `window_end`, or 0 if the store has no mark. If the mark
    belongs to an earlier window, the time is estimated: the later window is assumed to be younger than the mark by the
    difference between the ends of the two windows."""
    stored = reader.get(ColumnFamily.META, _KEY)
    if stored is None:
        return 0
    marked_end, marked_ms = _MARK.unpack(stored)
    age_ms: int = wall_ms - marked_ms - (physical_ms(window_end) - physical_ms(marked_end))
    return max(0, age_ms)
