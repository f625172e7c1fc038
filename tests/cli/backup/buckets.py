"""A bucket in memory with the calls of boto3 that backups use, and faults for it or for a real server."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from io import BytesIO
from random import Random
from types import SimpleNamespace
from typing import Any

from botocore.exceptions import ClientError, ReadTimeoutError

Reply = dict[str, Any]
Request = Callable[[], Reply]


def _refusal(code: str, status: int) -> ClientError:
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}, "test")


class MemoryBucket:
    """The soak run repeats its tests with a real server."""

    meta = SimpleNamespace(endpoint_url="memory")

    def __init__(self) -> None:
        self._objects: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def get_object(self, Bucket: str, Key: str) -> Reply:
        if (body := self._objects.get(Key)) is None:
            raise _refusal("NoSuchKey", 404)
        return {"Body": BytesIO(body), "ETag": sha256(body).hexdigest()}

    def put_object(self, Bucket: str, Key: str, Body: bytes, IfMatch: str = "", IfNoneMatch: str = "") -> Reply:
        with self._lock:
            if (IfNoneMatch and Key in self._objects) or (IfMatch and self.get_object(Bucket, Key)["ETag"] != IfMatch):
                raise _refusal("PreconditionFailed", 412)
            self._objects[Key] = Body
            return self.get_object(Bucket, Key)

    def delete_object(self, Bucket: str, Key: str) -> Reply:
        with self._lock:
            self._objects.pop(Key, None)
        return {}

    def list_objects_v2(
        self,
        Bucket: str,
        Prefix: str,
        MaxKeys: int,
        Delimiter: str = "",
        StartAfter: str = "",
        ContinuationToken: str = "",
    ) -> Reply:
        objects = {key: body for key, body in self._objects.copy().items() if key.startswith(Prefix)}
        folded = {Prefix + "".join(key[len(Prefix) :].partition("/")[:2]) for key in objects} if Delimiter else objects
        names = sorted(name for name in folded if name > (ContinuationToken or StartAfter))
        page = names[:MaxKeys]
        return {
            "Contents": [{"Key": name, "Size": len(objects[name])} for name in page if name in objects],
            "CommonPrefixes": [{"Prefix": name} for name in page if name not in objects],
            "IsTruncated": page != names,
            "NextContinuationToken": max(page, default=""),
        }


class Intercepted:
    """A client whose writes and removals go through `send`."""

    def __init__(self, client: Any) -> None:
        self.send: Callable[[Request], Reply] = deliver
        self._client = client

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._client, name)
        if name in ("put_object", "delete_object"):
            return lambda **arguments: self.send(partial(found, **arguments))
        return found


def deliver(request: Request) -> Reply:
    """A network without faults."""
    return request()


def lose(_request: Request) -> Reply:
    """A network that is down."""
    raise ReadTimeoutError(endpoint_url="test")


class BadNetwork:
    """Loses requests and replies, repeats requests at once, and delivers old requests much later."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._sent: list[Request] = []

    def __call__(self, request: Request) -> Reply:
        self._sent.append(request)
        with suppress(ClientError):
            self._random.choice(self._sent)()
        if self._random.random() < 0.3:
            request()
        is_lost = self._random.random() < 0.15 and len(self._sent) < 150  # so that every test ends soon
        return lose(request) if is_lost else request()
