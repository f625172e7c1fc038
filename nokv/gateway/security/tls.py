"""The TLS context of the gateway, which follows its files so that a certificate is renewed without a restart.

- New connections get the context of the last valid files, and open connections continue.
- Certificate and key are replaced one after the other, so they may not match for a moment. Invalid files are logged
  and change nothing.
- A certificate that has expired or is not valid yet does not replace a valid one. When the gateway starts, such a
  certificate is used with a warning, because clients that do not verify it still work.
- Each version of the files gets a new context. So a client whose authority was removed cannot resume a TLS session.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from nokv.events import serving
from nokv.events.writer import log_event
from nokv.gateway.security.validity import Validity, validities

log = logging.getLogger("nokv.gateway")

CHECK_S: Final = 1.0
"""Time between two checks whether the files have changed."""


class TlsFileError(ValueError):
    """A file for TLS cannot be used. The message names the file and the fault."""


class TlsFiles(NamedTuple):
    """Paths of files in PEM format."""

    certificate: str
    """The certificate of the gateway, followed by its intermediate certificates."""
    key: str
    client_ca: str = ""
    """The authorities whose certificates clients need. If it is "", clients need no certificate."""


class _Version(NamedTuple):
    """What was read from the files at one time."""

    context: ssl.SSLContext
    own: Validity
    others: list[Validity]
    """The validity periods of intermediate certificates and authorities.

    Clients may not need these certificates, so an invalid period causes only a warning.
    """


class Tls:
    """The current context.

    Raises:
        TlsFileError: a file cannot be used.
    """

    def __init__(self, files: TlsFiles, clock: Callable[[], datetime] = lambda: datetime.now(UTC)) -> None:
        self.files: Final = files
        self._clock: Final = clock
        self._stamp = _stamp_of(files)
        self._used = _read(files)
        self._waiting: _Version | None = None
        """Changed files whose certificate is not valid now."""
        self._logged: list[str] = []

    @property
    def context(self) -> ssl.SSLContext:
        """The context for new connections."""
        return self._used.context

    async def follow(self) -> NoReturn:
        """Use the files whenever they change, until the task is cancelled."""
        self._log_faults(self._clock())
        while True:
            await asyncio.sleep(CHECK_S)
            await asyncio.to_thread(self.refresh)

    def refresh(self) -> None:
        """Read the files if they have changed, and log certificates that have expired. This blocks."""
        stamp = _stamp_of(self.files)
        now = self._clock()
        is_changed = stamp != self._stamp
        if is_changed:
            self._stamp = stamp
            self._waiting = None
            try:
                self._waiting = _read(self.files)
            except TlsFileError as error:
                log_event(log, serving.TLS_UNCHANGED, cause=error)
        if self._waiting is not None:
            fault = self._waiting.own.fault(now)
            if not fault or self._used.own.fault(now):
                self._used = self._waiting
                self._waiting = None
                log_event(log, serving.TLS_CHANGED)
            elif is_changed:
                log_event(log, serving.TLS_UNCHANGED, cause=fault)
        self._log_faults(now)

    def _log_faults(self, now: datetime) -> None:
        faults = [fault for one in (self._used.own, *self._used.others) if (fault := one.fault(now))]
        for fault in faults:
            if fault not in self._logged:
                log_event(log, serving.TLS_CERTIFICATE_INVALID, cause=fault)
        self._logged = faults


def _stamp_of(files: TlsFiles) -> list[tuple[int, ...]]:
    """A value that changes with the content or the permissions of a file, and with the target of a link."""
    stamps: list[tuple[int, ...]] = []
    for path in filter(None, files):
        try:
            found = Path(path).stat()
        except OSError:
            stamps.append(())
        else:
            stamps.append((found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns))
    return stamps


def _read(files: TlsFiles) -> _Version:
    context = _context_of(files)
    own, *others = _validities_in("TLS certificate", files.certificate)
    if files.client_ca:
        others += _validities_in("TLS client CA", files.client_ca)
    return _Version(context, own, others)


def _validities_in(what: str, path: str) -> list[Validity]:
    try:
        found = validities(f"{what} {path}", Path(path).read_bytes())
    except OSError as error:
        raise TlsFileError(f"{what} {path}: {error.strerror}") from error
    except ValueError as error:
        raise TlsFileError(f"{what} {path} contains a certificate whose dates cannot be read") from error
    if not found:
        raise TlsFileError(f"{what} {path} contains no certificate in PEM format")
    return found


def _context_of(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION

    def refuse_passphrase() -> NoReturn:  # without this callback, OpenSSL would ask for the passphrase on the terminal
        raise TlsFileError(f"TLS key {files.key} is encrypted: remove the passphrase with `openssl pkey`")

    # The errors of load_cert_chain do not name the file, so the certificate is read alone first
    _load_certificates(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), "TLS certificate", files.certificate)
    try:
        context.load_cert_chain(files.certificate, files.key, refuse_passphrase)
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise TlsFileError(f"TLS key {files.key} does not belong to the certificate {files.certificate}") from error
        if error.reason and error.library == "SSL":  # for example a key that is too short
            raise TlsFileError(f"TLS certificate {files.certificate} is refused: {reason_of(error)}") from error
        raise TlsFileError(f"TLS key {files.key} contains no private key in PEM format") from error
    except OSError as error:
        raise TlsFileError(f"TLS key {files.key}: {error.strerror}") from error
    if files.client_ca:
        _load_certificates(context, "TLS client CA", files.client_ca)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority in the file need not be a root
    return context


def _load_certificates(context: ssl.SSLContext, what: str, path: str) -> None:
    try:
        context.load_verify_locations(path)
    except ssl.SSLError as error:
        raise TlsFileError(f"{what} {path} contains no certificate in PEM format") from error
    except OSError as error:
        raise TlsFileError(f"{what} {path}: {error.strerror}") from error


def reason_of(error: OSError) -> str:
    """The cause of a failure of TLS in words."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client's certificate is invalid: {error.verify_message}"
    reason = getattr(error, "reason", None)
    if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return "the client does not use TLS; it needs rediss:// or --tls"
    return reason.lower().replace("_", " ") if reason else str(error)
