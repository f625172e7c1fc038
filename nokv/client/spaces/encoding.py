"""Converts the keys, values, ranges and changes of a space to and from stored bytes, without any request."""

from nokv.client.errors import CodecError, UsageError
from nokv.client.limits import BytesLike, as_bytes, frozen
from nokv.client.results import KV, Change
from nokv.client.routing.scan_range import scan_range
from nokv.client.spaces.bounds import Bounds
from nokv.client.spaces.codecs import Codec, OnCodecError, codec_error_handler, keeps_order
from nokv.client.watching.delivery import Decode


class SpaceEncoding[K, V]:
    """The prefix and the codecs of a space."""

    def __init__(self, prefix: BytesLike, key: Codec[K], value: Codec[V]) -> None:
        self.prefix = as_bytes("prefix", prefix)
        if not self.prefix:
            raise UsageError("the prefix of the space is empty: pass at least one byte")
        self._key = key
        self._value = value

    def raw_key(self, key: K) -> bytes:
        """The stored key.

        Raises:
            TypeError: the key has a type that the codec does not support.
            CodecError: the key has a value that the codec does not support.
        """
        return self.prefix + self._key.encode(key)

    def decoded_key(self, raw: bytes) -> K:
        """The key of stored bytes.

        Raises:
            CodecError: it is not a key of this space.
        """
        if not raw.startswith(self.prefix):
            raise CodecError("the key does not have the prefix of this space", key=raw)
        return self._decoded(self._key, raw, raw[len(self.prefix) :])

    def decoded_value(self, raw_key: bytes, raw: bytes) -> V:
        """The value of stored bytes.

        Raises:
            CodecError: the bytes cannot be decoded. The error names the key.
        """
        return self._decoded(self._value, raw_key, raw)

    def encoded_value(self, raw_key: bytes, value: V) -> bytes:
        """The stored bytes of a value.

        Raises:
            TypeError: the value has a type that the codec does not support.
            CodecError: the codec does not support the value. The error names the key.
        """
        try:
            encoded: bytes = frozen(self._value.encode(value))
        except CodecError as error:
            raise CodecError(str(error), key=raw_key) from error
        return encoded

    def _decoded[D](self, codec: Codec[D], raw_key: bytes, raw: bytes) -> D:
        try:
            return codec.decode(raw)
        except ValueError as error:  # includes errors of custom codecs, e.g. JSONDecodeError
            raise CodecError(str(error), key=raw_key) from error

    def _change_decoder(self, errors: OnCodecError, bounds: Bounds | None) -> Decode:
        on_error = codec_error_handler(errors)

        def decode(change: Change[bytes, bytes]) -> Change[K | None, V] | None:
            raw = change.key
            value = change.value
            previous = change.previous
            if change.kind == "progress":
                return Change(change.kind, None, None, change.commit_ts)
            if bounds is not None and not bounds.has(raw):
                return None
            try:
                return Change(
                    change.kind,
                    self.decoded_key(raw),
                    None if value is None else self.decoded_value(raw, value),
                    change.commit_ts,
                    None if previous is None else self.decoded_value(raw, previous),
                )
            except CodecError as error:
                on_error(error)
                return None

        return decode

    def _decoded_pair(self, pair: KV) -> tuple[K, V]:
        return self.decoded_key(pair.key), self.decoded_value(pair.key, pair.value)

    def _range(
        self, start: K | None, end: K | None, prefix: bytes, after: K | None = None, *, reverse: bool = False
    ) -> tuple[bytes, bytes | None]:
        wanted = scan_range(
            b"" if start is None else self.raw_key(start),
            None if end is None else self.raw_key(end),
            self.prefix + prefix,
            None if after is None else self.raw_key(after),
            reverse=reverse,
            start_may_be_prefix=True,
        )
        return wanted.start, wanted.end or None

    def _bounds(self, start: K | None, end: K | None) -> Bounds | None:
        """The bounds by which the client must filter the keys, or None if a range of bytes already selects the right
        keys."""
        if (start is None and end is None) or keeps_order(self._key):
            return None
        if getattr(self._key, "strict", False):
            raise UsageError(
                f"the codec {type(self._key).__name__} does not store the keys of this space in their order, and is "
                "strict: scan without bounds, or use Raw, Utf8, Int or a Tuple of these"
            )
        return Bounds(self.prefix, self._key, start, end)
