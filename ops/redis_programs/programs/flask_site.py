"""Flask-Session, Flask-Caching and cachelib: every acknowledged value remains."""

import journal
from cachelib import RedisCache
from flask import Flask, session
from flask.testing import FlaskClient
from flask_caching import Cache
from flask_session import Session
from redis import Redis

db = Redis.from_url(journal.URL)
app = Flask(__name__)
app.config.update(TESTING=True, SESSION_TYPE="redis", SESSION_REDIS=db)
Session(app)
cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": journal.URL})
counters = RedisCache(db)


@app.post("/<int:user>")
def log_in(user: int) -> str:
    session["user"] = user
    assert cache.set(f"square:{user}", user * user)
    assert counters.inc(f"logins:{user}") == 1
    return "welcome"


@app.get("/")
def profile() -> list[int]:
    user = session["user"]
    return [user, cache.get(f"square:{user}"), counters.get(f"logins:{user}")]


def visit(user: int) -> FlaskClient:
    browser = app.test_client()
    assert browser.post(f"/{user}").text == "welcome"
    return browser


if __name__ == "__main__":
    for user, browser in journal.repeat(visit).items():
        assert browser.get("/").json == [user, user * user, 1]
