"""Imports the content of a file without a command."""

import io

from nokv.exchange.keys import KeyImport
from nokv.exchange.text import Source
from nokv.testing import MemoryClient


def opened(content):
    return io.BufferedReader(io.BytesIO(content if isinstance(content, bytes) else content.encode()))


def imported(content, encoding=None):
    """The pairs of an empty store after the import."""
    with MemoryClient(regions=1) as db:
        KeyImport(db, print, ("key", "value"), None, 0).run(opened(content), Source(encoding=encoding))
        return dict(db.scan())
