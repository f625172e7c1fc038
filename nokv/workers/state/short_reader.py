"""A view of an engine that stops a read before its first long value, for which the worker has no memory now."""

from typing import Final

from nokv.storage.engine import ColumnFamily, Reader


class LongValueError(Exception):
    """The read needs a value that is not part of its commit record."""


class ShortReader:
    """See Reader."""

    def __init__(self, reader: Reader) -> None:
        self._reader: Final = reader
        self.seek = reader.seek
        self.seek_key = reader.seek_key
        self.seek_back = reader.seek_back
        self.scan = reader.scan
        self.read_block = reader.read_block

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """See Reader. Raises LongValueError."""
        if cf is ColumnFamily.DEFAULT:
            raise LongValueError
        return self._reader.get(cf, key)
