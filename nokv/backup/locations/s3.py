"""Backups in a bucket of an S3-compatible server. boto3 finds the endpoint, the region and the credentials.

The version of a file is its ETag, and every write has If-Match or If-None-Match. The server must show a write to all
later reads and listings, as Amazon S3 does.
"""

import errno
import posixpath
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, final

import boto3
from botocore import exceptions
from botocore.config import Config

from nokv.backup.errors import StorageConfigError, StorageUnavailableError, WriteConflictError
from nokv.backup.locations.cipher import Cipher
from nokv.backup.locations.location import ABSENT, PROBE_NAME, Content, Listing, Location, Read

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

UPLOAD_BYTES: Final = 16 << 20
"""A larger file is uploaded in chunks, which limits the memory and what a failure repeats."""
UPLOAD_CHUNKS_MAX: Final = 10_000
PAGE_KEYS: Final = 1_000
"""Both are limits of Amazon S3."""

_FIRST_KEYS: Final = 10
_CONFIG: Final = Config(connect_timeout=5, read_timeout=30, retries={"mode": "standard"}, max_pool_connections=64)
_CREDENTIALS: Final = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
_BROKEN_TRANSFER: Final = (
    exceptions.ConnectionError,
    exceptions.HTTPClientError,
    exceptions.IncompleteReadError,
    exceptions.FlexibleChecksumError,
)


def connect() -> "S3Client":
    """A client as the AWS_* variables and files describe it. Raises StorageConfigError."""
    try:
        client: S3Client = boto3.Session().client("s3", config=_CONFIG)
    except (exceptions.BotoCoreError, ValueError) as error:
        remedy = "check the AWS_* variables; AWS_ENDPOINT_URL has the form https://HOST:PORT"
        raise StorageConfigError(f"S3 is not configured correctly ({error}): {remedy}") from error
    return client


@final
class S3Location(Location):
    """An object, or all objects whose keys begin with its key and a slash."""

    def __init__(self, client: "S3Client", bucket: str, key: str, cipher: Cipher | None = None) -> None:
        self._key: Final = posixpath.normpath(f"/{key}").lstrip("/")
        super().__init__(posixpath.basename(self._key), cipher, None)
        self._client: Final = client
        self._bucket: Final = bucket
        self._object: Final[dict[str, Any]] = {"Bucket": bucket, "Key": self._key}
        self._prefix: Final = f"{self._key}/" if self._key else ""

    def __str__(self) -> str:
        return f"s3://{self._bucket}/{self._key}"

    def __truediv__(self, relative: str) -> "S3Location":
        return S3Location(self._client, self._bucket, self._prefix + relative, self.cipher)

    def resolve(self) -> "S3Location":
        return self

    def relative_to(self, start: Location) -> str | None:
        if isinstance(start, S3Location) and start._bucket == self._bucket:
            return posixpath.relpath(f"/{self._key}", f"/{start._key}")
        return None

    def make(self, *, private: bool = False) -> None:
        """Refuse a server that ignores conditions, because a late request could overwrite newer data there."""
        probe = self / PROBE_NAME
        with suppress(WriteConflictError):
            probe._store(b"\n", ABSENT)
        for wrong_version in (ABSENT, f'"{0:032}"'):
            with suppress(WriteConflictError):
                probe._store(b"\n", wrong_version)
                raise StorageConfigError(f"{self}: the server ignores conditional writes: upgrade it")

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
        """The names and sizes in this directory, in order. None: a directory.

        It always lists a whole directory with a delimiter. In other listings, SeaweedFS 4.18 ends too early: after the
        first page of directories if the prefix ends inside a name, and after empty directories without a delimiter.
        """
        query: dict[str, Any] = {"Bucket": self._bucket, "Prefix": self._prefix, "Delimiter": "/"}
        if after:
            query["StartAfter"] = self._prefix + after
        with self._translated():
            pages = self._client.get_paginator("list_objects_v2")
            for page in pages.paginate(**query, PaginationConfig={"PageSize": page_keys}):
                sizes = {found["Key"]: found["Size"] for found in page.get("Contents", ())}
                for key in sorted([*sizes, *(found["Prefix"] for found in page.get("CommonPrefixes", ()))]):
                    if name := key.removeprefix(self._prefix).rstrip("/"):  # consoles store a directory as an object
                        yield name, None if key.endswith("/") else sizes[key]

    def _has_objects(self) -> bool:
        """Servers that keep objects in a file system also list directories without objects."""
        return any(size is not None or (self / name)._has_objects() for name, size in self._listed("", _FIRST_KEYS))

    def remove(self) -> None:
        with suppress(FileNotFoundError), self._translated():
            self._client.delete_object(**self._object)

    def remove_tree(self) -> None:
        for file, _size in self.walk():
            file.remove()

    def draft(self, temporary: Location) -> Location:
        return self

    def publish(self, draft: Location) -> None:
        assert str(draft) == str(self)

    @contextmanager
    def _open(self) -> Iterator[tuple[Read, str]]:
        def read(size: int) -> bytes:
            data = b""
            while len(data) < size and (more := body.read(size - len(data))):
                data += more
            return data

        with self._translated():
            reply = self._client.get_object(**self._object)
            with closing(reply["Body"]) as body:
                yield read, reply["ETag"]

    def _store(self, content: Content, version: str) -> str:
        condition: dict[str, Any] = {"IfNoneMatch": "*"} if version == ABSENT else {"IfMatch": version}
        try:
            with self._translated():
                if len(content) > UPLOAD_BYTES:
                    return self._store_in_chunks(content, condition)
                return self._client.put_object(**self._object, Body=content[:], **condition)["ETag"]
        except FileNotFoundError:
            raise WriteConflictError(f"another program has removed {self}") from None

    def _store_in_chunks(self, content: Content, condition: dict[str, Any]) -> str:
        client, size = self._client, max(UPLOAD_BYTES, len(content) // UPLOAD_CHUNKS_MAX + 1)
        upload: dict[str, Any] = self._object | {"UploadId": client.create_multipart_upload(**self._object)["UploadId"]}
        try:
            chunks: list[Any] = []
            for number, offset in enumerate(range(0, len(content), size), start=1):
                reply = client.upload_part(**upload, PartNumber=number, Body=content[offset : offset + size])
                chunks.append({"PartNumber": number, "ETag": reply["ETag"]})
            return client.complete_multipart_upload(**upload, MultipartUpload={"Parts": chunks}, **condition)["ETag"]
        except BaseException:
            with suppress(exceptions.BotoCoreError, exceptions.ClientError):
                client.abort_multipart_upload(**upload)
            raise

    @contextmanager
    def _translated(self) -> Iterator[None]:
        """Turn the errors of the library into those of a Location."""
        server = re.sub(r"//.*@", "//", self._client.meta.endpoint_url)
        try:
            yield
        except exceptions.ClientError as error:
            raise self._refusal(error, server) from error
        except exceptions.NoCredentialsError as error:
            raise StorageConfigError(f"{self}: there are no credentials for S3: set {_CREDENTIALS}") from error
        except exceptions.SSLError as error:
            raise StorageConfigError(f"{self}: {error}: check AWS_ENDPOINT_URL and AWS_CA_BUNDLE") from error
        except _BROKEN_TRANSFER as error:
            cause = type(error).__name__
            raise StorageUnavailableError(f"{self}: the S3 server {server} does not answer ({cause})") from error
        except exceptions.BotoCoreError as error:
            raise StorageConfigError(f"{self}: {error}") from error

    def _refusal(self, error: exceptions.ClientError, server: str) -> Exception:
        detail, status = error.response.get("Error", {}), error.response["ResponseMetadata"]["HTTPStatusCode"]
        code = detail.get("Code", "")
        if code == "NoSuchKey":
            return FileNotFoundError(errno.ENOENT, "No such object", str(self))
        if code == "NoSuchBucket":
            return StorageConfigError(f"the S3 server {server} has no bucket {self._bucket}: create it first")
        if status == 412:
            return WriteConflictError(f"another program has changed {self}")
        text = f"{self}: the S3 server {server} answers {error.operation_name} with {code} ({detail.get('Message')})"
        if status in (401, 403):
            return StorageConfigError(f"{text}: check the credentials ({_CREDENTIALS}) and their permissions")
        if status in (408, 409, 429, 500) or status > 501 or code in ("RequestTimeout", "NoSuchUpload"):
            return StorageUnavailableError(text)
        return StorageConfigError(f"{text}: check AWS_ENDPOINT_URL and AWS_DEFAULT_REGION")
