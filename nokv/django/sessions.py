"""A session engine for Django: `SESSION_ENGINE = "nokv.django.sessions"`. A session is one key that expires with it.

- A failed request raises its NokvError and leaves the session key unchanged. Only the cluster's reply that a session
  does not exist ends the session, so an outage logs nobody out.
- A save never brings back a session that another request has deleted.
- The store has only the hash of a session key, because the key is a credential, and keys appear in errors and logs.
"""

import hashlib
from typing import Any, Final

from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError

from nokv.client._sync.transactions.txn import Txn
from nokv.client.limits import VALUE_TTL_MS_MAX
from nokv.django.connection import in_thread, shared_client

AGE_S_MAX: Final = VALUE_TTL_MS_MAX // 1000
"""Longer lifetimes, which stand for "never expires" in settings, are cut to the longest TTL."""


class SessionStore(SessionBase):
    """Django's interface for sessions, on the shared client. A subclass can choose another `key_prefix`."""

    key_prefix = b"django:session:"
    _session_key: str | None

    def exists(self, session_key: str | None) -> bool:
        """Whether a session with this key is stored."""
        return session_key is not None and shared_client().exists(self._stored_key(session_key))

    def load(self) -> dict[str, Any]:
        """The stored data. If there is none, the session gives up its key, so that no visitor can choose a key."""
        stored = None if self.session_key is None else shared_client().get(self._stored_key(self.session_key))
        if stored is None:
            self._session_key = None
            return {}
        data: dict[str, Any] = self.decode(stored.decode(errors="replace"))
        return data

    def create(self) -> None:
        """Store the session under a new key."""
        data = self._get_session(no_load=True)
        session_key = self._get_new_session_key()
        while not self._insert(session_key, data):
            session_key = self._get_new_session_key()
        self._session_key = session_key
        self.modified = True

    def save(self, must_create: bool = False) -> None:
        """Store the data, and let the session's lifetime begin again.

        Raises:
            CreateError: `must_create` is set, and the key is in use.
            UpdateError: the session was deleted or has expired since it was loaded.
        """
        data = self._get_session(no_load=must_create)  # first, because loading gives up an unknown key
        if self.session_key is None:
            self.create()
        elif must_create:
            if not self._insert(self.session_key, data):
                raise CreateError
        elif not shared_client().run(_replace, self._stored_key(self.session_key), *self._value_and_ttl(data)):
            raise UpdateError

    def delete(self, session_key: str | None = None) -> None:
        """Remove a session, by default this one."""
        if session_key is None:
            session_key = self.session_key
        if session_key is not None:
            shared_client().delete(self._stored_key(session_key))

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the cluster removes expired sessions."""

    async def aexists(self, session_key: str | None) -> bool:
        """See `exists`."""
        return await in_thread(self.exists, session_key)

    async def aload(self) -> dict[str, Any]:
        """See `load`."""
        return await in_thread(self.load)

    async def acreate(self) -> None:
        """See `create`."""
        await in_thread(self.create)

    async def asave(self, must_create: bool = False) -> None:
        """See `save`."""
        await in_thread(self.save, must_create)

    async def adelete(self, session_key: str | None = None) -> None:
        """See `delete`."""
        await in_thread(self.delete, session_key)

    def _stored_key(self, session_key: str) -> bytes:
        return self.key_prefix + hashlib.sha256(session_key.encode(errors="surrogatepass")).hexdigest().encode()

    def _value_and_ttl(self, data: dict[str, Any]) -> tuple[bytes | None, float | None]:
        """What to store. Both are None if the session has already expired."""
        age_s = min(self.get_expiry_age(), AGE_S_MAX)
        return (self.encode(data).encode(), age_s) if age_s > 0 else (None, None)

    def _insert(self, session_key: str, data: dict[str, Any]) -> bool:
        value, ttl = self._value_and_ttl(data)
        return shared_client().cas(self._stored_key(session_key), None, value, ttl=ttl).swapped


def _replace(tx: Txn, key: bytes, value: bytes | None, ttl: float | None) -> bool:
    """Write or delete a key if it has a value. Returns whether it had one."""
    if tx.get(key) is None:
        return False
    tx.write_many({key: value}, ttl=ttl)
    return True
