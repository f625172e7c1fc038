"""The session engine keeps a session until it expires or is deleted, whatever fails meanwhile."""

import asyncio
from datetime import timedelta

import pytest
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpRequest, HttpResponse
from django.test import override_settings

import nokv
from nokv.django.sessions import SessionStore
from nokv.testing import ManualClock, MemoryClient, MemoryStore

pytestmark = pytest.mark.usefixtures("project")


def login() -> SessionStore:
    session = SessionStore()
    session["user"] = "ada"
    session.save()
    return session


def test_a_session_expires_unless_it_is_saved_again(nokv_clock: ManualClock) -> None:
    session = login()
    session.set_expiry(60)
    for _ in range(2):
        session.save()
        nokv_clock.advance(59)
        assert SessionStore(session.session_key)["user"] == "ada"
    nokv_clock.advance(1)
    assert not session.exists(session.session_key)


def test_an_expiry_in_the_past_ends_the_session() -> None:
    session = login()
    session.set_expiry(timedelta(seconds=-1))
    session.save()
    assert not session.exists(session.session_key)


def test_a_session_may_last_longer_than_any_ttl() -> None:
    with override_settings(SESSION_COOKIE_AGE=100 * 365 * 86_400):
        assert SessionStore(login().session_key)["user"] == "ada"


def test_a_save_neither_brings_back_nor_takes_over_a_session() -> None:
    session = login()
    with pytest.raises(CreateError):
        SessionStore(session.session_key).save(must_create=True)
    SessionStore(session.session_key).flush()
    with pytest.raises(UpdateError):
        session.save()
    assert not session.exists(session.session_key)


@pytest.mark.parametrize("cookie", ["chosen-by-a-visitor", "k" * 5000, "\udcff" * 8], ids=["plain", "long", "no text"])
def test_an_unknown_key_is_replaced(cookie: str) -> None:
    session = SessionStore(cookie)
    session["user"] = "ada"
    session.save()
    assert session.session_key != cookie
    assert not session.exists(cookie)


def test_the_store_does_not_have_the_session_key(nokv_memory: MemoryClient) -> None:
    session_key = login().session_key.encode()
    [(key, value)] = nokv_memory.scan()
    assert key.startswith(b"django:session:")
    assert session_key not in key + value


@pytest.mark.parametrize("call", ["items", "save", "create", "cycle_key", "flush"])
def test_an_outage_raises_an_error_and_keeps_the_cookie_and_the_session(nokv_store: MemoryStore, call: str) -> None:
    def view(request: HttpRequest) -> HttpResponse:
        with nokv_store.unreachable(), nokv.deadline(0.01), pytest.raises(nokv.NokvError):
            getattr(request.session, call)()
        return HttpResponse(status=500)

    request = HttpRequest()
    request.COOKIES["sessionid"] = session_key = login().session_key
    response = SessionMiddleware(view)(request)
    assert not response.cookies
    assert request.session.session_key == session_key
    assert SessionStore(session_key)["user"] == "ada"


def test_asynchronous_calls_work_on_any_event_loop(nokv_store: MemoryStore) -> None:
    session = SessionStore()
    asyncio.run(session.aset("user", "ada"))
    asyncio.run(session.asave())
    first_key = session.session_key
    asyncio.run(session.acycle_key())
    assert not asyncio.run(session.aexists(first_key))

    again = SessionStore(session.session_key)
    with nokv_store.unreachable(), nokv.deadline(0.01), pytest.raises(nokv.NokvError):
        asyncio.run(again.aget("user"))
    assert asyncio.run(again.aget("user")) == "ada"
