"""A WSGI program for `gunicorn --preload`, which imports it once and then forks the workers.

The client is made, and used, at import. Each worker connects by itself with its first call.
"""

import os
from collections.abc import Callable, Iterable

import nokv

db = nokv.Client()  # the node of $NOKV_URL
db.put(b"preload:started", b"1")


def app(_environ: dict[str, object], start_response: Callable[[str, list[tuple[str, str]]], object]) -> Iterable[bytes]:
    """Count the requests of each worker process."""
    db.add(b"preload:worker:%d" % os.getpid())
    total = db.add(b"preload:requests")
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"%d" % total]
