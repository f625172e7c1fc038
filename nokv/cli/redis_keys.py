"""`nokv get` and `nokv del` for all keys, including those that the Redis gateway stores as several keys.
nokv.gateway.data.layout describes them."""

from contextlib import suppress

import nokv
from nokv.client.limits import ReadModeName
from nokv.client.lookup import Query
from nokv.gateway.data.chunks import chunks_of
from nokv.gateway.data.layout import BOXED, MARK, Kind, decode_metadata, stored_keys
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.region import printable


def get(db: nokv.Client, key: bytes, read_mode: ReadModeName) -> bytes | None:
    """The value of a key, which may be a large Redis string. Raises WrongTypeError for a Redis collection."""
    with suppress(nokv.WrongTypeError):
        if (value := db.get(key, read_mode=read_mode)) is not None or MARK in key:
            return value

    metadata_key = stored_keys(key)[1]
    with db.snapshot() as snapshot:
        values = snapshot.lookup(Query([key, metadata_key])).values
        metadata = None if (record := values[metadata_key]) is None else decode_metadata(record)
        if metadata is None or values[key] != metadata.placeholder:
            return snapshot.get(key)
        if metadata.has_expired(physical_ms(Ts(snapshot.ts))):
            return None
        if metadata.kind is not Kind.STRING:
            raise nokv.WrongTypeError(f"{printable(key)} is a Redis {metadata.kind}: read it with Redis", key=key)

        element = metadata_key + metadata.generation + BOXED
        stored = snapshot.get(element)
        if not (chunks := chunks_of(element, stored)):
            return stored
        found = snapshot.get_many(chunks)
    if len(found) < len(chunks):
        raise nokv.UsageError(f"the Redis string {printable(key)} lacks some of its parts: restore or delete it")
    return b"".join(found.values())


def delete(db: nokv.Client, key: bytes) -> None:
    """Delete a key, and a Redis collection or large string of this name."""
    metadata_key = stored_keys(key)[1]
    if MARK in key or not db.exists(metadata_key):
        db.delete(key)
        return

    def remove(tx: nokv.Txn) -> bytes | None:
        record = tx.get(metadata_key)
        tx.delete_many([key, metadata_key])
        return record

    # The elements are invisible without their metadata, and a new collection has another generation.
    if (record := db.run(remove)) is not None:
        db.delete_range(prefix=metadata_key + decode_metadata(record).generation)
