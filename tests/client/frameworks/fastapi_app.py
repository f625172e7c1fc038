"""A FastAPI program that commits before it answers.

FastAPI runs the code after the `yield` of a dependency when it has sent the response. A transaction that is committed
there answers 200 even if the commit fails. So the transactions begin and end inside the path functions.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse

import nokv

db = nokv.Client()  # the node of $NOKV_URL; both clients connect with their first calls
async_db = nokv.AsyncClient()


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    """Close the clients when the server stops."""
    yield
    await async_db.close()
    db.close()


app = FastAPI(lifespan=lifespan)


@app.exception_handler(nokv.ConflictError)
def conflict(_request: Request, _error: nokv.ConflictError) -> JSONResponse:
    """Somebody else has changed the data."""
    return JSONResponse({"error": "changed meanwhile"}, status_code=409)


@app.exception_handler(nokv.UnreachableError)
def unreachable(_request: Request, error: nokv.UnreachableError) -> JSONResponse:
    """The caller may try again."""
    return JSONResponse({"error": error.code, "outcome": error.outcome}, status_code=503, headers={"Retry-After": "1"})


def check_name() -> Callable[[str], None]:
    """A check that the program makes between reading and writing."""
    return lambda name: None


@app.put("/names/{user}")
def rename(user: str, name: str, check: Annotated[Callable[[str], None], Depends(check_name)]) -> dict[str, str]:
    """One attempt: a conflict is an error of this request."""
    key = b"name:" + user.encode()
    with db.begin() as tx:
        before = tx.get(key, b"")
        check(name)
        tx.put(key, name.encode())
    return {"before": before.decode()}


@app.post("/visits/{user}")
def visit(user: str, check: Annotated[Callable[[str], None], Depends(check_name)]) -> dict[str, int]:
    """`run` repeats the function after a conflict, and returns when it is committed."""

    def count(tx: nokv.Txn) -> int:
        visits = int(tx.get(b"visits:" + user.encode(), b"0")) + 1
        check(user)
        tx.put(b"visits:" + user.encode(), b"%d" % visits)
        return visits

    return {"visits": db.run(count)}


@app.post("/likes/{user}")
async def like(user: str) -> dict[str, int]:
    """A path function that uses the asynchronous client."""

    async def count(tx: nokv.AsyncTxn) -> int:
        likes = int(await tx.get(b"likes:" + user.encode(), b"0")) + 1
        await tx.put(b"likes:" + user.encode(), b"%d" % likes)
        return likes

    return {"likes": await async_db.run(count)}
