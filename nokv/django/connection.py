"""The client that all parts of a Django process share. Django makes back ends for each thread or request, so a back end
cannot own the connections.

- The client is a blocking one. It serves any number of threads, and connects again in the child of a fork.
- Asynchronous code calls it through `in_thread`. An AsyncClient belongs to one event loop, and under WSGI each request
  has its own loop.
"""

import atexit
from collections.abc import Callable, Mapping
from typing import Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from nokv.client._sync.client import Client
from nokv.client.errors import UsageError

_KEYS: Final = ("URL", "OPTIONS", "CLIENT")

_clients: Final[dict[int, tuple[object, Client]]] = {}
"""The setting and its client, by the id of the setting. The earlier client serves again after `override_settings`."""


def shared_client() -> Client:
    """The client of this process, as the setting NOKV describes it::

        NOKV = {"URL": "nokv://db1,db2,db3", "OPTIONS": {"timeout": 10}}

    `OPTIONS` are keyword arguments of `nokv.Client`. Without a URL, the client takes $NOKV_URL, else the local node.
    Instead of both, `CLIENT` can be a client or its dotted path, for example in tests::

        NOKV = {"CLIENT": MemoryClient()}

    The call sends no request. Do not close the client.

    Raises:
        ImproperlyConfigured: the setting is invalid.
    """
    setting = getattr(settings, "NOKV", None)
    known = _clients.get(id(setting))
    if known is None:
        # Threads may each make a client, but all get the first. A lock could be held during a fork.
        known = _clients.setdefault(id(setting), (setting, _client_of({} if setting is None else setting)))
    return known[1]


async def in_thread[**P, R](function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function that uses the shared client, without blocking the event loop or the thread of Django's ORM."""
    return await sync_to_async(function, thread_sensitive=False)(*args, **kwargs)


def _client_of(setting: object) -> Client:
    if not isinstance(setting, Mapping):
        raise ImproperlyConfigured(f'NOKV is a {type(setting).__name__}: use a dict such as {{"URL": "nokv://host"}}')
    for key in setting:
        if key not in _KEYS:
            raise ImproperlyConfigured(f"NOKV has the unknown key {key!r}; known: {', '.join(_KEYS)}")
    if "CLIENT" in setting:
        if len(setting) > 1:
            raise ImproperlyConfigured("NOKV has a CLIENT, so URL and OPTIONS have no effect: remove them")
        return _given_client(setting["CLIENT"])

    try:
        client = Client(setting.get("URL"), **setting.get("OPTIONS", {}))
    except (TypeError, UsageError) as error:
        raise ImproperlyConfigured(f"NOKV is invalid: {error}") from error
    atexit.register(client.close)
    return client


def _given_client(given: object) -> Client:
    try:
        client = import_string(given) if isinstance(given, str) else given
    except ImportError as error:
        raise ImproperlyConfigured(f'NOKV["CLIENT"] cannot be imported: {error}') from error
    if not isinstance(client, Client):
        raise ImproperlyConfigured(f'NOKV["CLIENT"] must be a nokv.Client, not {type(client).__name__}')
    return client
