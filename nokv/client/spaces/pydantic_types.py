"""Lets the codecs `Json` and `Msgpack` take pydantic models (version 2), and containers of them.

pydantic is not a dependency: it is imported only for a type that it has already processed.

- Values are validated by the model when they are written and when they are read.
- A value is refused if the stored form would not give it back, for example because a `SecretStr` is masked.
"""

from importlib import import_module
from typing import Any, Generic, TypeVar, get_args

import msgspec

from nokv.client.errors import CodecError

T = TypeVar("T")


def uses_pydantic(kind: object) -> bool:
    """Whether a type is a pydantic model or dataclass, or has one among its arguments, as `list[Model]` has."""
    return hasattr(kind, "__pydantic_validator__") or any(map(uses_pydantic, get_args(kind)))


class PydanticJson(Generic[T]):
    """The JSON of a model, with the aliases of its fields."""

    def __init__(self, kind: type[T]) -> None:
        self._adapter: Any = import_module("pydantic").TypeAdapter(kind)

    def encode(self, value: T) -> bytes:
        """The JSON text. Raises CodecError."""
        dump = self._adapter.dump_python
        try:
            data: bytes = self._adapter.dump_json(value, by_alias=True, round_trip=True, warnings="error")
            given, stored = dump(value, round_trip=True), dump(self._adapter.validate_json(data), round_trip=True)
        except ValueError as error:
            raise CodecError(f"the value does not have the type of its codec: {error}") from error
        if given != stored:
            raise CodecError(f"{_first_difference(given, stored)} would not be read as it is written")
        return data

    def decode(self, data: bytes) -> T:
        """The value. Raises CodecError."""
        try:
            value: T = self._adapter.validate_json(data)
        except ValueError as error:
            raise CodecError(str(error)) from error
        return value


class PydanticMsgpack(Generic[T]):
    """The JSON of a model as MessagePack. Strict models accept dates and tuples only from JSON."""

    def __init__(self, kind: type[T]) -> None:
        self._json = PydanticJson(kind)

    def encode(self, value: T) -> bytes:
        """The encoded value. Raises CodecError."""
        data = self._json.encode(value)
        try:
            return msgspec.msgpack.encode(msgspec.json.decode(data))
        except (msgspec.MsgspecError, OverflowError) as error:
            raise CodecError(f"the value cannot be encoded: {error}") from error

    def decode(self, data: bytes) -> T:
        """The value. Raises CodecError."""
        try:
            text = msgspec.json.encode(msgspec.msgpack.decode(data))
        except (msgspec.MsgspecError, RecursionError, TypeError, UnicodeDecodeError) as error:
            raise CodecError(str(error)) from error
        return self._json.decode(text)


def _first_difference(given: object, stored: object) -> str:
    """The name of a field that differs, without its value, which may be a secret."""
    if isinstance(given, dict) and isinstance(stored, dict):
        for name, value in given.items():
            if name not in stored or stored[name] != value:
                return f"the field {name!r:.80}"
    return "the value"
