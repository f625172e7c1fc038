"""Reads from when to when certificates are valid. The module `ssl` tells this only for the certificate of a peer."""

import base64
import re
from datetime import UTC, datetime
from typing import Final, NamedTuple

_PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17


class Validity(NamedTuple):
    """The first and the last moment at which a certificate is valid. `name` identifies the certificate in messages."""

    name: str
    begin: datetime
    end: datetime

    def fault(self, now: datetime) -> str:
        """Why the certificate is not valid at this time, or ""."""
        if now > self.end:
            return f"{self.name} has expired at {self.end:%Y-%m-%dT%H:%M:%SZ}"
        if now < self.begin:
            return f"{self.name} is not valid before {self.begin:%Y-%m-%dT%H:%M:%SZ}"
        return ""


def validities(name: str, pem: bytes) -> list[Validity]:
    """The validity of each certificate in a file, in order.

    Raises:
        ValueError: a certificate does not have the structure of RFC 5280.
    """
    found = []
    for number, text in enumerate(_PEM.findall(pem), 1):
        certificate = base64.b64decode(text)
        for _ in range(2):  # Certificate, and in it TBSCertificate
            _tag, certificate, _rest = _split(certificate)
        if certificate.startswith(bytes((_VERSION_TAG,))):
            certificate = _split(certificate)[2]
        for _ in range(3):  # serialNumber, signature, issuer
            certificate = _split(certificate)[2]
        begin_tag, begin, rest = _split(_split(certificate)[1])
        end_tag, end, _rest = _split(rest)
        subject = name if number == 1 else f"certificate {number} of {name}"
        found.append(Validity(subject, _time(begin_tag, begin), _time(end_tag, end)))
    return found


def _split(der: bytes) -> tuple[int, bytes, bytes]:
    """The tag and the content of the first element, and the bytes after it."""
    tag, size = der[:2]
    start = 2
    if size & 0x80:
        start += size & 0x7F
        size = int.from_bytes(der[2:start])
    return tag, der[start : start + size], der[start + size :]


def _time(tag: int, content: bytes) -> datetime:
    century = "" if tag != _UTC_TIME_TAG else "19" if content >= b"50" else "20"
    return datetime.strptime(century + content.decode(), "%Y%m%d%H%M%S%z").astimezone(UTC)
