"""The clocks of a node: a boot clock with a slightly wrong rate, and a wall clock that may be set to any time.

The boot clock never goes back, whatever its rate is. All values are integers, so every machine computes the same times.
"""

from typing import Final

from tests.sim.environment.loop import VirtualLoop

WALL_START_MS: Final = 1_700_000_000_000
PPM: Final = 1_000_000


class NodeClock:
    """`drift_ppm`: how much faster than true time the boot clock runs; negative if it is slower."""

    def __init__(self, loop: VirtualLoop, *, boot_ms: int, drift_ppm: int, wall_offset_ms: int) -> None:
        self._loop: Final = loop

        self._base_true_us = loop.now_us
        self._base_boot_us = boot_ms * 1000
        self._rate = PPM + drift_ppm
        self.fastest_rate = self._rate / PPM
        """The highest rate that the boot clock has had, relative to true time."""
        self._wall_offset_ms = wall_offset_ms
        self._frozen_wall_ms: int | None = None

    def boot_us(self, true_us: int) -> int:
        """What the boot clock shows at a moment of true time."""
        return self._base_boot_us + (true_us - self._base_true_us) * self._rate // PPM

    def boot_ms(self) -> int:
        """What the boot clock shows now."""
        return (self._base_boot_us + (self._loop.now_us - self._base_true_us) * self._rate // PPM) // 1000

    def wall_ms(self) -> int:
        """What the wall clock shows now."""
        if self._frozen_wall_ms is not None:
            return self._frozen_wall_ms
        return self._wall_now_ms()

    def _wall_now_ms(self) -> int:
        return WALL_START_MS + self._wall_offset_ms + self.boot_ms()

    def true_us_at(self, boot_ms: int) -> int:
        """The first moment of true time at which the boot clock shows `boot_ms` or more."""
        return self._base_true_us + -((self._base_boot_us - boot_ms * 1000) * PPM // self._rate)

    def drift(self, ppm: int) -> None:
        """Change the rate of the boot clock."""
        now_us = self._loop.now_us
        self._base_boot_us = self.boot_us(now_us)
        self._base_true_us = now_us
        self._rate = PPM + ppm
        self.fastest_rate = max(self.fastest_rate, self._rate / PPM)

    def jump(self, ms: int) -> None:
        """Set the wall clock forward or back."""
        self._wall_offset_ms += ms

    def freeze(self) -> None:
        """Stop the wall clock."""
        self._frozen_wall_ms = self.wall_ms()

    def thaw(self) -> None:
        """Let the wall clock continue with the correct time."""
        self._frozen_wall_ms = None
