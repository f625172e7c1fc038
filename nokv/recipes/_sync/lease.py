# Generated from _async/lease.py by `python -m nokv.client._unasync`. Do not edit.
# fmt: off
# ruff: noqa
"""A stored value that expires unless its owner renews it. Locks, registrations and claims of jobs are leases.

The store decides whether a lease has expired, by the clock of the cluster. The owner only estimates the expiry: it
considers the lease valid for SAFE_PART of the TTL, counted from the start of the last renewal. A new leader of the
control plane may make the lease expire early.
"""

import logging
from typing import Final

from nokv.client._sync.client import Client
from nokv.client.deadline import deadline
from nokv.client.errors import ClientClosedError, NokvError
from nokv.client.limits import checked_seconds, checked_ttl
from nokv.proto.region import printable
from nokv.recipes.blocking_helper import BlockingHelper
from nokv.recipes.errors import LeaseLostError

TTL_S: Final = 15.0
"""Default duration of a lease."""
SAFE_PART: Final = 0.8
RENEWALS: Final = 3
"""Renewals per TTL."""

_log: Final = logging.getLogger("nokv.recipes")


class Lease:
    """A lease stored as `value` under `key`. Each owner must use a different value."""

    def __init__(
        self,
        db: Client,
        key: bytes,
        value: bytes,
        ttl: float,
        helper: BlockingHelper,
        *,
        since: float,
        auto_renew: bool = True,
        restores: bool = False,
    ) -> None:
        """The value was written after `since`, on the helper's clock.

        Args:
            auto_renew: renew it in the background.
            restores: write the value again if it has expired.
        """
        # Constant
        self._db = db
        self._key = key
        self.value = value
        self._ttl = ttl
        self._helper = helper
        self._restores = restores

        # Volatile
        self._until = since + SAFE_PART * ttl
        self._is_lost = False

        if auto_renew:
            helper.start(self._keep)

    @property
    def is_held(self) -> bool:
        """Whether the lease is valid, as far as the owner knows."""
        return not self._is_lost and self._helper.now() < self._until

    def renew(self) -> None:
        """Extend the lease to a full TTL from now.

        Raises:
            LeaseLostError: it has expired, or somebody else has it.
            NokvError: the request has failed.
        """
        began = self._helper.now()
        found = self._db.cas(self._key, self.value, self.value, ttl=self._ttl)
        if not found.swapped and found.current is None and self._restores:
            found = self._db.cas(self._key, None, self.value, ttl=self._ttl)
        if not found.swapped:
            self._is_lost = True
            raise self.lost()
        self._until = began + SAFE_PART * self._ttl

    def lost(self) -> LeaseLostError:
        """The error for a lease that was lost."""
        return LeaseLostError(f"the lease of {printable(self._key)} has expired or was taken over")

    def stop(self) -> None:
        """Do not renew the lease any more."""
        self._helper.end()
        self._helper.join()

    def end(self) -> bool:
        """Remove the value. Returns whether the lease was valid until now.

        Raises:
            NokvError: the request has failed. The lease expires by itself.
        """
        self.stop()
        return (self._db.cas(self._key, self.value, None)).swapped

    def _keep(self) -> None:
        helper, pause_s = self._helper, self._ttl / RENEWALS
        while not helper.wait_for(lambda: helper.is_ending, pause_s):
            pause_s = self._ttl / RENEWALS
            try:
                with deadline(pause_s):
                    self.renew()
            except LeaseLostError as error:
                _log.warning("%s", error)
                return
            except ClientClosedError:
                return
            except NokvError as error:
                _log.info("the lease of %s was not renewed: %s", printable(self._key), error)
                pause_s /= 10


def checked_lease_ttl(ttl: float) -> float:
    """The duration of a lease in seconds.

    Raises:
        TypeError: not a number.
        UsageError: not above 0.
    """
    checked_ttl(checked_seconds("a ttl", ttl))
    return ttl
