"""slowapi in a FastAPI application: each user gets two replies, and then only the status 429."""

import journal
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient
from slowapi import Limiter

app = FastAPI()
limiter = Limiter(key_func=lambda request: request.query_params["user"], storage_uri=journal.URL)
browser = TestClient(app)


@app.get("/")
@limiter.limit("2/day")
def home(request: Request) -> str:
    return "hello"


def status_for(user: int) -> int:
    return browser.get("/", params={"user": user}).status_code


def exhaust(user: int) -> None:
    assert [status_for(user) for _ in range(3)] == [200, 200, 429]


if __name__ == "__main__":
    assert {status_for(user) for user in journal.repeat(exhaust)} == {429}
