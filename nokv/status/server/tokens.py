"""The tokens that an HTTP server requires, from a file. Nodes, the Redis gateway and commands read the same format.

- Each line is one token. A server accepts all of them, and a command sends the first. So a token can be replaced
  without a moment in which either side is refused.
- A request has its token as `Authorization: Bearer TOKEN`, or as the password of Basic authentication. Browsers ask for
  this password in a dialog, and then send it with all requests of the status page.
- No message contains a token.
"""

import binascii
import hashlib
import hmac
import logging
import re
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path
from typing import Final

from nokv.events import serving
from nokv.events.writer import log_event

log = logging.getLogger("nokv.http")

TOKEN_CHARS_MIN: Final = 16
"""The server answers thousands of attempts per second, so a token must be too long to guess."""
FILE_BYTES_MAX: Final = 4096
REREAD_MS: Final = 1000
"""A request reads the file again if it was last read this long ago."""
_TOKEN: Final = re.compile(rb"[!-~]+")


class TokenFileError(ValueError):
    """A token file cannot be read or is invalid. The message names the file."""


def read_tokens(path: str) -> tuple[str, ...]:
    """The tokens in a file, at least one. Empty lines and lines that begin with # are ignored.

    Raises:
        TokenFileError: the file cannot be read, has no token, or has an invalid line.
    """
    try:
        with Path(path).open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise TokenFileError(f"token file {path}: {error.strerror}") from error
    if len(data) > FILE_BYTES_MAX:
        raise TokenFileError(f"token file {path} has more than {FILE_BYTES_MAX} bytes")
    tokens = []
    for number, line in enumerate(map(bytes.strip, data.splitlines()), start=1):
        if not line or line.startswith(b"#"):
            continue
        if not _TOKEN.fullmatch(line):
            raise TokenFileError(f"token file {path}, line {number}: the token contains a space or is not ASCII text")
        if len(line) < TOKEN_CHARS_MIN:
            raise TokenFileError(
                f"token file {path}, line {number}: the token has {len(line)} characters; "
                f"use at least {TOKEN_CHARS_MIN}, for example from `openssl rand -hex 24`"
            )
        tokens.append(line.decode("ascii"))
    if not tokens:
        raise TokenFileError(f"token file {path} contains no token")
    return tuple(tokens)


class Tokens:
    """Checks requests against the current content of a token file.

    While the file is invalid, for example because it is being rewritten, the tokens that were read last stay valid. If
    it was never valid, every request is refused.
    """

    def __init__(self, path: str, now_ms: Callable[[], int]) -> None:
        self._path: Final = path
        self._now_ms: Final = now_ms
        self._digests: tuple[bytes, ...] = ()
        self._fault = ""
        self._read_ms = now_ms()
        self._read()

    def accepts(self, authorization: bytes) -> bool:
        """Whether the value of an Authorization header contains a valid token.

        Digests are compared, so that the duration depends neither on the length nor on the content of a token.
        """
        if (now_ms := self._now_ms()) - self._read_ms >= REREAD_MS:
            self._read_ms = now_ms
            self._read()
        given = hashlib.sha256(_token_in(authorization)).digest()
        return sum(hmac.compare_digest(given, digest) for digest in self._digests) > 0

    def _read(self) -> None:
        try:
            tokens = read_tokens(self._path)
        except TokenFileError as error:
            if str(error) != self._fault:
                log_event(log, serving.TOKENS_UNCHANGED, cause=error)
            self._fault = str(error)
        else:
            self._digests = tuple(hashlib.sha256(token.encode()).digest() for token in tokens)
            self._fault = ""


def _token_in(authorization: bytes) -> bytes:
    """The token in the value of an Authorization header; b"" if there is none."""
    scheme, _, credentials = authorization.partition(b" ")
    if scheme.lower() == b"bearer":
        return credentials.strip()
    if scheme.lower() != b"basic":
        return b""
    try:
        return b64decode(credentials.strip(), validate=True).partition(b":")[2]
    except binascii.Error:
        return b""
