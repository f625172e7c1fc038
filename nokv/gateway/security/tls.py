"""The TLS context of the gateway, which follows its files so that a certificate is renewed without a restart.

- New connections get the context of the last valid files, and open connections continue.
- Certificate and key are replaced one after the other, so they may not match for a moment. Invalid files are logged
  and change nothing.
- Each version of the files gets a new context. So a client whose authority was removed cannot resume a TLS session.
"""

import asyncio
import logging
import ssl
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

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
    """The authorities whose certificates clients need. "": clients need no certificate."""


class Tls:
    """The current context.

    Raises:
        TlsFileError: a file cannot be used.
    """

    def __init__(self, files: TlsFiles) -> None:
        self.files: Final = files
        self._stamp = _stamp_of(files)
        self.context = _context_of(files)

    async def follow(self) -> NoReturn:
        """Use the files whenever they change, until the task is cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            await asyncio.to_thread(self.refresh)

    def refresh(self) -> None:
        """Read the files if they have changed. This blocks."""
        stamp = _stamp_of(self.files)
        if stamp == self._stamp:
            return
        self._stamp = stamp
        try:
            self.context = _context_of(self.files)
        except TlsFileError as error:
            log.error("TLS continues with the previous files: %s", error)
        else:
            log.info("TLS uses the changed files for new connections")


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


def _context_of(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION

    def refuse_passphrase() -> NoReturn:  # OpenSSL would ask for it on the terminal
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
