"""An S3 server on loopback, so that faults pass through the HTTP stack of boto3."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from email.message import Message
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from random import Random
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

from ops.cluster_tests.s3_server import s3_environment


class Request(NamedTuple):
    method: str
    key: str
    query: dict[str, str]
    headers: Message
    body: bytes


class Reply(NamedTuple):
    body: bytes = b""
    etag: str = ""
    status: int = 200
    cut_at: int | None = None


class Stored(NamedTuple):
    body: bytes
    etag: str
    day: int


def refusal(status: int, code: str) -> Reply:
    return Reply(f"<Error><Code>{code}</Code><Message>words of the server</Message></Error>".encode(), status=status)


class HttpBucket:
    """Each request goes to `serve`, which returns None to close the connection without a reply."""

    def __init__(self) -> None:
        self.serve: Callable[[Request], Reply | None] = self.apply
        self.objects: dict[str, Stored] = {}
        self.seen: list[Request] = []
        self.day = 0
        self.page_keys = 1000
        self.has_unique_etags = False
        """Equal contents get different ETags, as with encryption by the server."""
        self._uploads: dict[str, dict[int, bytes]] = {}
        self._serial = count()
        self._lock = threading.Lock()

    def apply(self, request: Request) -> Reply:
        """Answer without a fault."""
        with self._lock:
            if not request.key:
                return self._list(request.query)
            if request.query.keys() & {"uploads", "uploadId"}:
                return self._upload(request)
            if request.method == "PUT":
                return self._put(request, request.body)
            if request.method == "DELETE":
                self.objects.pop(request.key, None)
                return Reply(status=204)
            found = self.objects.get(request.key)
            return Reply(found.body, found.etag) if found else refusal(404, "NoSuchKey")

    def _put(self, request: Request, body: bytes) -> Reply:
        found, expected = self.objects.get(request.key), request.headers["If-Match"]
        if expected and not found:
            return refusal(404, "NoSuchKey")
        if found and (request.headers["If-None-Match"] or expected not in (None, found.etag, found.etag[1:-1])):
            return refusal(412, "PreconditionFailed")
        etag = f'"{next(self._serial) if self.has_unique_etags else sha256(body).hexdigest()}"'
        self.objects[request.key] = Stored(body, etag, self.day)
        return Reply(etag=etag)

    def _upload(self, request: Request) -> Reply:
        if "uploads" in request.query:
            self._uploads[name := str(next(self._serial))] = {}
            return Reply(f"<Result><UploadId>{name}</UploadId></Result>".encode())
        if (name := request.query["uploadId"]) not in self._uploads:
            return refusal(404, "NoSuchUpload")
        if request.method == "PUT":
            self._uploads[name][int(request.query["partNumber"])] = request.body
            return Reply(etag='"chunk"')
        chunks = self._uploads.pop(name)
        if request.method == "DELETE":
            return Reply(status=204)
        reply = self._put(request, b"".join(chunks[number] for number in sorted(chunks)))
        return Reply(f"<Result><ETag>{reply.etag}</ETag></Result>".encode()) if reply.etag else reply

    def _list(self, query: dict[str, str]) -> Reply:
        prefix, after = query["prefix"], query.get("continuation-token", query.get("start-after", ""))
        below = (key.removeprefix(prefix) for key in self.objects if key.startswith(prefix))
        names = sorted(name for name in {prefix + "".join(key.partition("/")[:2]) for key in below} if name > after)
        page = names[: min(self.page_keys, int(query["max-keys"]))]
        rows = [
            f"<Contents><Key>{name}</Key><Size>{len(self.objects[name].body)}</Size></Contents>"
            if name in self.objects
            else f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"
            for name in page
        ]
        if page != names:
            rows.append(f"<IsTruncated>true</IsTruncated><NextContinuationToken>{page[-1]}</NextContinuationToken>")
        return Reply(f"<Result>{''.join(rows)}</Result>".encode())


class RandomFaults:
    """Disturbs requests of all kinds. The seed fixes the sequence of faults, but not the order of threads."""

    KINDS = ("refused", "lost", "reply lost", "failed after effect", "cut", "repeated", "delayed", "slow")

    def __init__(self, bucket: HttpBucket, seed: int) -> None:
        self.counts = Counter[str]()
        self._bucket = bucket
        self._random = Random(seed)
        self._delayed: list[Request] = []
        self._turn = threading.Condition()

    def deliver(self, name: str) -> None:
        """Let the delayed requests for a file arrive now."""
        with self._turn:
            for request in self._delayed:
                if request.key.endswith(name):
                    self._bucket.apply(request)

    def __call__(self, request: Request) -> Reply | None:
        with self._turn:
            self._turn.notify_all()
            random, apply = self._random, self._bucket.apply
            self._bucket.page_keys = random.randint(2, 8)
            if self._delayed and random.random() < 0.03:
                apply(self._delayed.pop(random.randrange(len(self._delayed))))
            kind = random.choice(self.KINDS) if random.random() < (0.2 if request.method == "GET" else 0.5) else ""
            self.counts[kind] += 1
            match kind:
                case "refused":
                    return refusal(*random.choice([(503, "SlowDown"), (400, "RequestTimeout"), (409, "Conflict")]))
                case "lost":
                    return None
                case "delayed":  # until after the sender has given up
                    self._delayed.append(request)
                    return None
                case "slow":  # another request overtakes it
                    self._turn.wait(0.005)
                case "repeated":
                    apply(request)
            reply = apply(request)
            cut = reply._replace(cut_at=random.randrange(len(reply.body) or 1))
            return {"reply lost": None, "failed after effect": refusal(500, "Internal"), "cut": cut}.get(kind, reply)


@contextmanager
def http_bucket() -> Iterator[HttpBucket]:
    """A bucket, and the environment that leads to it."""
    bucket = HttpBucket()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def handle(self) -> None:
            with suppress(ConnectionError):
                super().handle()

        def do_GET(self) -> None:
            url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
            query = dict(parse_qsl(url.query, keep_blank_values=True))
            request = Request(self.command, url.path[1:].partition("/")[2], query, self.headers, body)
            bucket.seen.append(request)
            reply = bucket.serve(request)
            self.close_connection = reply is None or reply.cut_at is not None
            if reply is not None:
                head = f"HTTP/1.1 {reply.status} -\r\nContent-Length: {len(reply.body)}\r\nETag: {reply.etag}\r\n"
                self.wfile.write(head.encode() + b"Content-Type: application/xml\r\n\r\n" + reply.body[: reply.cut_at])

        do_PUT = do_POST = do_DELETE = do_GET

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, s3_environment(server.server_port):
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield bucket
        finally:
            server.shutdown()
