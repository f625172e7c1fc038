"""Turns what an operator gives, a path or an s3:// URL and a key file, into a Location."""

import re
from pathlib import Path
from typing import Final, NamedTuple

from nokv.backup.errors import StorageConfigError
from nokv.backup.locations.cipher import KEY_BYTES, Cipher
from nokv.backup.locations.local import LocalLocation
from nokv.backup.locations.location import Location

KEY_FILE_BYTES_MAX: Final = 4096
"""A larger file cannot be meant as a key. Reading stops here, because a file such as /dev/urandom never ends."""


class S3Url(NamedTuple):
    """s3://BUCKET/KEY."""

    bucket: str
    key: str


def parse_url(text: str) -> S3Url | None:
    """Parse an s3:// URL. Returns None if the text is not a URL.

    Raises ValueError for any other URL. The message omits the text, which may contain a password.
    """
    if (url := re.fullmatch(r"\s*([A-Za-z][A-Za-z0-9+.-]+)://([^/]*)/?(.*)", text, re.DOTALL)) is None:
        return None
    scheme, bucket, key = url.groups()
    if scheme.lower() != "s3":
        remedy = {"nokv": "give the cluster with --url", "file": "omit file://"}.get(
            scheme, "give a local path, or s3://BUCKET/PATH with the server in AWS_ENDPOINT_URL"
        )
        raise ValueError(f"{scheme}://... is a URL that backups do not support: {remedy}")
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,255}", bucket) or "?" in key or not key.isprintable():
        raise ValueError(
            "this is a URL of another form than s3://BUCKET/PATH: give the server in AWS_ENDPOINT_URL, and the "
            "credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    return S3Url(bucket, key)


def open_location(address: Path | S3Url, cipher: Cipher | None = None, jobs: int = 4) -> Location:
    """The location of a backup. Raises StorageConfigError."""
    if isinstance(address, Path):
        return LocalLocation(address, cipher)
    try:
        from nokv.backup.locations import s3
    except ImportError as error:
        raise StorageConfigError(f"s3:// URLs need the extra s3 ({error}): pip install 'nokv[s3]'") from error
    return s3.S3Location(s3.Server(jobs=jobs), *address, cipher)


def read_key(path: Path) -> Cipher:
    """The cipher for a key file. If the file is ASCII text, surrounding white space is ignored, because editors change
    it.

    Raises:
        StorageConfigError: the file is no key, or the library is missing.
        OSError: the file cannot be read.
    """
    with open(path, "rb") as file:
        content = file.read(KEY_FILE_BYTES_MAX + 1)
    secret = content.strip() if content.isascii() else content
    if len(secret) < KEY_BYTES or len(content) > KEY_FILE_BYTES_MAX:
        size = f"only {len(secret)}" if len(secret) < KEY_BYTES else f"more than {KEY_FILE_BYTES_MAX}"
        raise StorageConfigError(f"the key file {path} has {size} bytes: make a key with `openssl rand -hex 32`")
    try:
        return Cipher(secret)
    except ImportError as error:
        raise StorageConfigError(f"encryption needs an extra ({error}): pip install 'nokv[encryption]'") from error
