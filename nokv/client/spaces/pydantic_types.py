"""Lets the codecs `Json` and `Msgpack` take pydantic models (version 2), and containers of them.

pydantic is not a dependency: it is imported only for a type that it has already processed.

A model is stored in the JSON that it defines itself, if the value can be read back from that JSON. Otherwise it is
stored in its *input form*, which differs in two ways:

- Each field has the name under which the model validates it, whatever its `serialization_alias`.
- Bytes are `{"$base64": "..."}`, because pydantic writes them as text and fails unless they are UTF-8. No `bytes` field
  accepts that object, so a program that does not know the form gets an error instead of other bytes.
"""

import base64
import json
from collections.abc import Mapping, Sequence
from decimal import Decimal
from functools import cached_property, lru_cache
from importlib import import_module
from types import GenericAlias
from typing import Any, Final, get_args, get_origin

from nokv.client.spaces.hints import members

_SEARCHED_TYPES_MAX: Final = 200
_BYTES: Final = "$base64"
_PATH: Final = "$path"
"""Begins the temporary name of a field with an `AliasPath`. The JSON of the path follows."""
_OPTIONS: Final = {"by_alias": True, "round_trip": True, "warnings": False}
"""Warnings are off, because a default such as `price: Decimal = 0` would cause one. The codec compares the values
itself."""
_INNER_SCHEMAS: Final = (
    *("schema", "items_schema", "values_schema", "extras_schema", "definitions", "fields", "choices", "steps"),
    *("lax_schema", "strict_schema", "json_schema", "python_schema", "serialization"),
)
"""The entries of a core schema of pydantic that contain further schemas of values."""


def uses_pydantic(kind: object) -> bool:
    """Whether a type is a pydantic model or dataclass, or has one among its arguments, as `list[Model]` has."""
    waiting = [kind]
    seen: list[object] = []
    # The limit ends the search in an alias whose arguments grow, such as `type Deep[T] = T | list[Deep[list[T]]]`.
    while waiting and len(seen) < _SEARCHED_TYPES_MAX:
        for hint, _metadata in members(waiting.pop(0)):
            if hasattr(hint, "__pydantic_validator__"):
                return True
            if hint not in seen:
                seen.append(hint)
                waiting += get_args(hint)
    return False


def is_default(kind: Any, name: object, value: object) -> bool:
    """Whether `kind` is a pydantic model, and `value` is the very object that is the default of its field `name`."""
    field = getattr(kind, "model_fields", {}).get(name) if hasattr(kind, "__pydantic_validator__") else None
    return field is not None and value is field.default


@lru_cache(maxsize=1024)
def validated_default(model: Any, name: str) -> object:
    """A default as the type of its field: a Path for `home: Path = "/srv"`. An invalid default is unchanged."""
    field = model.model_fields[name]
    config = {"use_enum_values": model.model_config.get("use_enum_values", False), "arbitrary_types_allowed": True}
    # Wrap the type in a list, because TypeAdapter refuses `config` for a type that has its own configuration.
    adapter = import_module("pydantic").TypeAdapter(GenericAlias(list, field.annotation), config=config)
    try:
        (value,) = adapter.validate_python([field.default])
    except ValueError:
        return field.default
    is_sequence = all(get_origin(one.hint) is Sequence for one in members(field.annotation))
    return list(value) if is_sequence else value


class PydanticJson[T]:
    """The two forms of JSON of a type. All methods raise ValueError."""

    def __init__(self, kind: type[T]) -> None:
        self._adapter: Any = import_module("pydantic").TypeAdapter(kind)

    def own_form(self, value: T) -> bytes:
        """The JSON that the model defines."""
        data: bytes = self._adapter.dump_json(value, **_OPTIONS)
        return data

    def input_form(self, value: T) -> bytes:
        """The JSON for a value that cannot be read back from `own_form`."""
        data: bytes = self._input_serializer.to_json(value, **_OPTIONS)
        if _PATH.encode() in data:
            return json.dumps(json.loads(data, object_hook=_with_paths), separators=(",", ":")).encode()
        return data

    def decode(self, data: bytes) -> T:
        """The validated value of either form."""
        value: T
        try:
            value = self._adapter.validate_json(data)
        except Exception:  # a validator that expects bytes may raise any error
            if _BYTES.encode() not in data:
                raise
            # Strict models accept dates and tuples only from JSON text, which cannot contain bytes. So the decoded
            # objects are validated with `strict=False`.
            value = self._adapter.validate_python(json.loads(data, object_hook=_read_bytes), strict=False)
        return value

    @cached_property
    def _input_serializer(self) -> Any:
        """The serializer for the input form.

        pydantic would reuse the serializers that the classes already have. New versions have an option that prevents
        this. Older versions obey the entry "serialization" that `_input_schema` adds to each class.
        """
        build = import_module("pydantic_core").SchemaSerializer
        schema = _input_schema(self._adapter.core_schema, {})
        # Let bytes in an `Any` field be encoded too. The codec's comparison then refuses them and names the field.
        config = {"ser_json_bytes": "base64"}
        try:
            return build(schema, config, _use_prebuilt=False)
        except TypeError:
            return build(schema, config)


def _input_schema(schema: Any, config: Mapping[str, object]) -> Any:
    """A copy of a core schema, or of a collection of them, that serializes to the input form."""
    if isinstance(schema, list | tuple):
        return type(schema)(_input_schema(one, config) for one in schema)
    if not isinstance(schema, dict):
        return schema
    if not isinstance(kind := schema.get("type"), str):
        return {name: _input_schema(one, config) for name, one in schema.items()}
    config = schema.get("config", config)
    copy = schema | {name: _input_schema(schema[name], config) for name in _INNER_SCHEMAS if name in schema}
    if kind in ("model-field", "dataclass-field", "typed-dict-field"):
        copy.pop("serialization_alias", None)
        if (alias := schema.get("validation_alias")) and config.get("validate_by_alias", True):
            copy["serialization_alias"] = _input_name(alias)
    elif kind in ("bytes", "decimal"):
        write = written_bytes if kind == "bytes" else _written_decimal
        copy.setdefault("serialization", {"type": "function-plain", "function": write})
    elif kind in ("model", "dataclass"):
        copy.setdefault("serialization", {name: entry for name, entry in copy.items() if name != "ref"})
    return copy


def _input_name(alias: str | list[Any]) -> str:
    """The temporary name of a field with this validation alias."""
    path = input_path(alias)
    return str(path[0]) if len(path) == 1 else _PATH + json.dumps(path)


def input_path(alias: str | list[Any]) -> list[str | int]:
    """Where the input form has a field whose validation alias is a name, a path, or a choice of paths."""
    if isinstance(alias, str):
        return [alias]
    return alias[0] if isinstance(alias[0], list) else alias


def _with_paths(fields: dict[str, object]) -> dict[str, object]:
    """Move each field with an `AliasPath` to the end of its path."""
    for name in [name for name in fields if name.startswith(f"{_PATH}[")]:
        _placed(fields.pop(name), json.loads(name.removeprefix(_PATH)), fields)
    return fields


def _placed(value: object, path: list[str | int], container: Any) -> object:
    """The container with `value` at `path`. Missing dicts and lists are created."""
    if not path:
        return value
    if isinstance(step := path[0], str):
        container = container if isinstance(container, dict) else {}
        container.setdefault(step)
    else:
        container = container if isinstance(container, list) else []
        container += [None] * (max(step + 1, -step) - len(container))
    container[step] = _placed(value, path[1:], container[step])
    return container


def written_bytes(value: object) -> dict[str, str]:
    """Bytes in the input form."""
    if not isinstance(value, bytes | bytearray):
        raise _unexpected(value)
    return {_BYTES: base64.b64encode(value).decode()}


def _written_decimal(value: object) -> object:
    """Serialize a Decimal field. An int or float default such as 0 is accepted too, because a union of models would
    otherwise not recognize the model with this default."""
    if not isinstance(value, Decimal | int | float):
        raise _unexpected(value)
    return value


def _unexpected(value: object) -> Exception:
    """The error after which a union tries its next member."""
    error: Exception = import_module("pydantic_core").PydanticSerializationUnexpectedValue(type(value).__name__)
    return error


def _read_bytes(fields: dict[str, object]) -> object:
    text = fields.get(_BYTES)
    return base64.b64decode(text, validate=True) if len(fields) == 1 and isinstance(text, str) else fields
