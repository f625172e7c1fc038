"""Keeps objects alive that would expire in the cluster: the locks of commits, reservations, and snapshots.

Each of these three kinds has its own `Renewals`, and thus its own task. So a slow renewal of one kind delays no other
kind.
"""

from nokv.client.background.async_task import AsyncBackgroundTask


class Renewals[K, S](AsyncBackgroundTask):
    """A background task whose step renews all objects that are due.

    Each sleep of the task must be short enough that an object added during the sleep still gets its first renewal in
    time. So `add` need not wake a sleeping task, and an object that is removed again soon causes no work.
    """

    def begin_anew(self) -> None:
        """See Forkable. The parent renews the objects that it has added."""
        super().begin_anew()
        self.states: dict[K, S] = {}
        """What the step must know about each object. Other threads change the dict, so iterate over a copy."""

    def add(self, key: K, state: S) -> None:
        """Renew an object until `remove`. Also call `wake` if the object cannot wait for the next step."""
        self.states[key] = state
        if not self.is_sleeping:
            self.wake()

    def remove(self, key: K) -> None:
        """End the renewals of an object, if it has any. This takes no lock, so a finalizer may call it."""
        self.states.pop(key, None)
