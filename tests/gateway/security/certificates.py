"""Certificates for tests, made with the command `openssl`."""

import ssl
import subprocess
from pathlib import Path

_NEW = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"


class Authority:
    """A certificate authority whose files are in `directory`."""

    def __init__(self, directory: Path, name: str, parent: Authority | None = None) -> None:
        self._directory = directory
        issuer = [] if parent is None else ["-CA", parent.certificate, "-CAkey", parent._key]
        self.certificate, self._key = self._make(name, *issuer, "-days", "2", "-addext", "keyUsage=keyCertSign")

    def issue(self, name: str, *, days: int = 2) -> tuple[str, str]:
        """The paths of a new certificate for localhost and of its key."""
        extensions = ["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
        return self._make(name, "-CA", self.certificate, "-CAkey", self._key, "-days", str(days), *extensions)

    def client_context(self, identity: tuple[str, str] | None = None) -> ssl.SSLContext:
        """The context of a client that trusts this authority."""
        context = ssl.create_default_context(cafile=self.certificate)
        if identity is not None:
            context.load_cert_chain(*identity)
        return context

    def _make(self, name: str, *options: str) -> tuple[str, str]:
        certificate, key = (str(self._directory / f"{name}.{ending}") for ending in ("crt", "key"))
        command = [*_NEW.split(), "-subj", f"/CN={name}", "-out", certificate, "-keyout", key, *options]
        subprocess.run(command, check=True, capture_output=True)
        return certificate, key
