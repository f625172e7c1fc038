"""Django's cache and sessions, and django-redis: every acknowledged value remains."""

import journal
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

settings.configure(
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": journal.URL},
        "django-redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": journal.URL, "KEY_PREFIX": "other"},
    }
)


def visit(number: int) -> str:
    for cache in caches.all():
        assert cache.add(f"visits:{number}", number)
        assert cache.incr(f"visits:{number}") == number + 1
    session = SessionStore()
    session["user"] = number
    session.save()
    return session.session_key


if __name__ == "__main__":
    sessions = journal.repeat(visit)
    for number, key in sessions.items():
        assert SessionStore(key)["user"] == number
        assert {cache.get(f"visits:{number}") for cache in caches.all()} == {number + 1}
    assert caches["django-redis"].delete_pattern("visits:*") >= len(sessions)
    caches["default"].clear()
    assert caches["default"].get("visits:1") is None
