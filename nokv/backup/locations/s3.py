"""Backups in a bucket of an S3-compatible server. boto3 finds the endpoint, the region and the credentials.

The version of a file is its ETag, and every write has If-Match or If-None-Match. The server must show a write to all
later reads and listings, as Amazon S3 does.
"""

import errno
import posixpath
import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from threading import Event
from typing import TYPE_CHECKING, Any, Final, cast, final

import boto3
from botocore import exceptions
from botocore.config import Config
from botocore.parsers import ResponseParserError
from botocore.session import Session
from urllib3.exceptions import HTTPError

from nokv.backup.errors import CredentialsExpiredError, StorageConfigError, StorageUnavailableError, WriteConflictError
from nokv.backup.locations.cipher import Cipher
from nokv.backup.locations.location import ABSENT, PROBE_NAME, Content, Listing, Location, Read
from nokv.backup.locations.threads import CANCELLED, REPORT
from nokv.runtime.backoff import Backoff

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

UPLOAD_BYTES: Final = 16 << 20
"""A larger file is uploaded in chunks, which limits the memory and the data to send again after a failure."""
UPLOAD_CHUNKS_MAX: Final = 10_000
PAGE_KEYS: Final = 1_000
"""UPLOAD_CHUNKS_MAX and PAGE_KEYS are limits of Amazon S3."""
REPEAT_S: Final = 60.0
"""How long a request is repeated after its first failure, unless AWS_MAX_ATTEMPTS is set. The time suffices for a
restart of the server."""
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 5.0
REPORTED_FAILURE: Final = 3
"""A request is reported when it has failed this many times. Fewer failures are usual."""

_CREDENTIALS: Final = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
_BROKEN_CONNECTION: Final = (exceptions.ConnectionError, exceptions.HTTPClientError, HTTPError)
_BROKEN_REPLY: Final = (exceptions.IncompleteReadError, exceptions.FlexibleChecksumError, ResponseParserError)
_FIRST_KEYS: Final = 10
_CONFIG: Final = Config(connect_timeout=5, read_timeout=30, retries={"total_max_attempts": 1}, max_pool_connections=64)


def connect() -> S3Client:
    """A client as the AWS_* variables and files describe it. Raises BotoCoreError and ValueError."""
    return cast("S3Client", boto3.Session().client("s3", config=_CONFIG))


class _UploadLostError(StorageUnavailableError):
    """The server no longer knows a multipart upload, because it has completed or dropped the upload. The enclosing
    `Server.call` repeats the whole upload."""


class Server:
    """Sends and repeats all requests. The retries of boto3 are off, because they handle neither interrupted downloads
    nor renewed credentials."""

    def __init__(self, connect: Callable[[], S3Client] = connect, *, attempts: int = 0, jobs: int = 4) -> None:
        self._connect: Final = connect
        self._reconnect_at = 0.0
        try:
            self._client = connect()
            self._attempts: Final = attempts or Session().get_config_variable("max_attempts")
        except (exceptions.BotoCoreError, ValueError) as error:
            remedy = "check the AWS_* variables; AWS_ENDPOINT_URL has the form https://HOST:PORT"
            raise StorageConfigError(f"S3 is not configured correctly ({error}): {remedy}") from error
        self._name: Final = "the S3 server " + re.sub(r"//.*@", "//", self._client.meta.endpoint_url)
        self.jobs: Final = jobs
        self.needs_bare_etags = False
        """Whether ETags are sent without quotes. Some versions of Ceph match If-Match only in this form."""

    def call[T](self, url: str, request: Callable[[S3Client], T]) -> T:
        """Make a request, with retries. A failed attempt may have taken effect, so the request must be safe to repeat.
        Raises the errors of a Location."""
        failures = 0
        due = float("inf")
        has_reconnected = False
        backoff = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        while True:
            try:
                result = request(self._client)
                if failures >= REPORTED_FAILURE:
                    REPORT.get()(None)
                return result
            except _UploadLostError as error:
                failure: Exception = error
            except (exceptions.ClientError, exceptions.BotoCoreError, ResponseParserError, HTTPError) as error:
                failure = self._translated(url, error)
                if isinstance(failure, StorageConfigError) and not has_reconnected:
                    # A new client reads the credentials again. Creating it is expensive, so the rate is limited.
                    if time.monotonic() >= self._reconnect_at:
                        with suppress(exceptions.BotoCoreError, ValueError):  # the credentials may be half written
                            self._client, self._reconnect_at = self._connect(), time.monotonic() + PAUSE_S_MAX
                    has_reconnected = True
                    continue
                if type(failure) not in (StorageUnavailableError, CredentialsExpiredError):
                    raise failure from error
            failures = failures + 1
            due = min(due, time.monotonic() + REPEAT_S)
            has_reconnected = False
            if failures >= self._attempts if self._attempts else time.monotonic() >= due:
                raise failure
            if failures == REPORTED_FAILURE:
                REPORT.get()(failure)
            pause_s = backoff.next()
            if CANCELLED.get(Event()).wait(random.uniform(pause_s / 2, pause_s)):
                raise failure

    def _translated(self, url: str, error: Exception) -> Exception:
        if isinstance(error, exceptions.ClientError):
            return self._refusal(url, error)
        if isinstance(error, exceptions.NoCredentialsError):
            return StorageConfigError(f"{url}: there are no credentials for S3: set {_CREDENTIALS}")
        if isinstance(error, exceptions.SSLError) and "EOF" not in str(error):  # EOF: the connection was cut
            return StorageConfigError(f"{url}: {error}: check AWS_ENDPOINT_URL and AWS_CA_BUNDLE")
        if isinstance(error, _BROKEN_CONNECTION + _BROKEN_REPLY):
            return StorageUnavailableError(f"{url}: {self._name} does not answer ({type(error).__name__})")
        return StorageConfigError(f"{url}: {error}")

    def _refusal(self, url: str, error: exceptions.ClientError) -> Exception:
        detail = error.response.get("Error", {})
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        code = detail.get("Code", "")
        headers = error.response["ResponseMetadata"].get("HTTPHeaders", {})
        if code == "NoSuchKey":
            return FileNotFoundError(errno.ENOENT, "No such object", url)
        if code == "NoSuchBucket":
            return StorageConfigError(f"{self._name} has no bucket {url.split('/')[2]}: create it first")
        if status == 412:
            return WriteConflictError(f"another program has changed {url}")
        text = f"{url}: {self._name} answers {error.operation_name} with {code or status} ({detail.get('Message')})"
        if code == "NoSuchUpload" or (status == 409 and error.operation_name == "CompleteMultipartUpload"):
            return _UploadLostError(text)
        if code in ("ExpiredToken", "TokenRefreshRequired"):
            return CredentialsExpiredError(f"{text}: renew the credentials")
        if code == str(status) and "xml" in headers.get("content-type", "") and headers.get("content-length") != "0":
            # The XML body with the real error code was cut off, and boto3 has used the HTTP status as the code.
            return StorageUnavailableError(text)
        if code == "InvalidObjectState":
            return StorageConfigError(f"{text}: retrieve the backup's objects from their archive storage class first")
        if status in (401, 403):
            return StorageConfigError(f"{text}: check the credentials ({_CREDENTIALS}) and their permissions")
        if status in (408, 409, 429, 500) or status > 501 or re.search("Timeout|Throttl|SlowDown|IncompleteBody", code):
            return StorageUnavailableError(text)
        return StorageConfigError(f"{text}: check AWS_ENDPOINT_URL and AWS_DEFAULT_REGION")


@final
class S3Location(Location):
    """An object, or all objects whose keys begin with its key and a slash."""

    def __init__(self, server: Server, bucket: str, key: str, cipher: Cipher | None = None) -> None:
        self._key: Final = posixpath.normpath(f"/{key}").lstrip("/")
        super().__init__(posixpath.basename(self._key), cipher, None, server.jobs)
        self._server: Final = server
        self._bucket: Final = bucket
        self._object: Final[dict[str, Any]] = {"Bucket": bucket, "Key": self._key}
        self._prefix: Final = f"{self._key}/" if self._key else ""

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._key}"

    def __truediv__(self, relative: str) -> S3Location:
        return S3Location(self._server, self._bucket, self._prefix + relative, self.cipher)

    def relative_to(self, start: Location) -> str | None:
        if isinstance(start, S3Location) and start._bucket == self._bucket:
            return posixpath.relpath(f"/{self._key}", f"/{start._key}")
        return None

    def make(self) -> None:
        """Refuse a server without conditional writes, because a late request could overwrite newer data there."""
        if fault := (self / PROBE_NAME)._probe():
            raise StorageConfigError(f"{self}: the server {fault}; upgrade it, or back up to a directory and copy that")

    def _probe(self) -> str:
        """Try conditional writes on this file, and find out whether the server needs ETags without quotes. Returns the
        server's fault, or ""."""
        try:
            self._accepts(ABSENT)
            for _form in range(2):
                version = self._fetch(lambda read: read(1))
                if self._accepts(version) or self._fetch(lambda read: read(1)) != version:
                    return "ignores conditional writes" if any(map(self._accepts, (ABSENT, f'"{0:032}"'))) else ""
                self._server.needs_bare_etags ^= True
        except (StorageConfigError, FileNotFoundError) as error:
            # If an unconditional write fails too, the condition was not the cause, and that error is raised instead.
            self._send("put_object", Body=b"\n")
            return f"does not support conditional writes ({str(error).partition(': check ')[0]})"
        return "does not support conditional writes (it refuses If-Match with the current ETag)"

    def _accepts(self, version: str) -> bool:
        with suppress(WriteConflictError):
            return self._store(b"\n", version) != ABSENT
        return False

    def entries(self, prefix: str = "", after: str = "") -> Listing:
        listing = Listing({}, [])
        for name, size in self._listed(max(prefix[:-1], after), PAGE_KEYS):
            if name[: len(prefix)] > prefix:
                break
            if not name.startswith(prefix):
                continue
            if size is not None:
                listing.files[name] = size
            elif (self / name)._has_objects():
                listing.directories.append(name)
        return listing

    def _listed(self, after: str, page_keys: int) -> Iterator[tuple[str, int | None]]:
        """The names and sizes in this directory, in order. The size of a subdirectory is None.

        The request always has the whole directory as its prefix, and a delimiter, because SeaweedFS 4.18 ends other
        listings too early. If the prefix ends inside a name, that server stops after the first page of directories.
        Without a delimiter, it stops after empty directories.
        """
        query: dict[str, Any] = {"Bucket": self._bucket, "Prefix": self._prefix, "Delimiter": "/", "MaxKeys": page_keys}
        if after:
            query["StartAfter"] = self._prefix + after
        while True:
            page = self._server.call(str(self), lambda client: client.list_objects_v2(**query))
            sizes = {found["Key"]: found["Size"] for found in page.get("Contents", ())}
            for key in sorted([*sizes, *(found["Prefix"] for found in page.get("CommonPrefixes", ()))]):
                # Skip the empty name: web consoles store an object for the directory itself.
                if name := key.removeprefix(self._prefix).rstrip("/"):
                    yield name, None if key.endswith("/") else sizes[key]
            if not page.get("IsTruncated"):
                return
            if page.get("NextContinuationToken") in (None, "", query.get("ContinuationToken")):
                raise StorageConfigError(f"{self}: the server cannot continue a listing (ListObjectsV2): upgrade it")
            query["ContinuationToken"] = page["NextContinuationToken"]

    def _has_objects(self) -> bool:
        """Whether any object lies below this directory. Servers that keep objects in a file system also list empty
        directories."""
        return any(size is not None or (self / name)._has_objects() for name, size in self._listed("", _FIRST_KEYS))

    def remove(self) -> None:
        with suppress(FileNotFoundError):
            self._send("delete_object")

    def _send(self, operation: str, **fields: object) -> Any:
        return self._server.call(str(self), lambda client: getattr(client, operation)(**self._object, **fields))

    def _fetch(self, consume: Callable[[Read], object]) -> str:
        def download(client: S3Client) -> str:
            def read(size: int) -> bytes:
                data = b""
                while len(data) < size and (more := body.read(size - len(data))):
                    data += more
                return data

            reply = client.get_object(**self._object)
            with closing(reply["Body"]) as body:
                consume(read)
            return reply["ETag"]

        return self._server.call(str(self), download)

    def _store(self, content: Content, version: str) -> str:
        etag = version.strip('"') if self._server.needs_bare_etags else version
        condition = {"IfNoneMatch": "*"} if version == ABSENT else {"IfMatch": etag}
        try:
            if len(content) > UPLOAD_BYTES:
                return self._server.call(str(self), lambda client: self._store_in_chunks(client, content, condition))
            return str(self._send("put_object", Body=content[:], **condition)["ETag"])
        except FileNotFoundError:
            raise WriteConflictError(f"another program has removed {self}") from None

    def _store_in_chunks(self, client: S3Client, content: Content, condition: dict[str, str]) -> str:
        size = max(UPLOAD_BYTES, len(content) // UPLOAD_CHUNKS_MAX + 1)
        upload = {"UploadId": self._send("create_multipart_upload")["UploadId"]}
        try:
            chunks = []
            for number, offset in enumerate(range(0, len(content), size), start=1):
                reply = self._send("upload_part", **upload, PartNumber=number, Body=content[offset : offset + size])
                chunks.append({"PartNumber": number, "ETag": reply["ETag"]})
            reply = self._send("complete_multipart_upload", **upload, MultipartUpload={"Parts": chunks}, **condition)
            return str(reply["ETag"])
        except BaseException:
            with suppress(exceptions.BotoCoreError, exceptions.ClientError):
                client.abort_multipart_upload(**self._object, **upload)
            raise
