"""Checks the arguments of `client.access` before anything is sent. `argument` is the name in the error."""

from collections.abc import Iterable

from nokv.client.errors import UsageError
from nokv.client.limits import BytesLike, as_bytes
from nokv.proto.access import LIMIT_MAX, Role
from nokv.proto.public_keys import NOT_PUBLIC, is_secret_or_mistyped
from nokv.proto.table_keys import unfinished_table_name


def role_of(
    name: str, read: Iterable[BytesLike], write: Iterable[BytesLike], *, monitor: bool, admin: bool, gateway: bool
) -> Role:
    flags = bool(monitor), bool(admin), bool(gateway)
    return Role(as_text("the role", name), _prefixes("read", read), _prefixes("write", write), *flags)


def new_rights(role: Role) -> Role:
    """Check the new permissions of a role. Raises UsageError if a prefix would cover the neighbours of a table."""
    for prefix in role.read + role.write:
        if name := unfinished_table_name(prefix):
            raise UsageError(
                f"the prefix _table/{name} covers every table whose name begins with {name}: give _table/{name}/"
            )
    return role


def as_limit(argument: str, limit: int) -> int:
    if not isinstance(limit, int) or isinstance(limit, bool):
        raise TypeError(f"{argument} must be an int, not {type(limit).__name__}")
    if not 0 <= limit <= LIMIT_MAX:
        raise UsageError(f"{argument} is {limit}: pass a positive number of at most 63 bits, or 0 for no limit")
    return limit


def _prefixes(argument: str, prefixes: Iterable[BytesLike]) -> tuple[bytes, ...]:
    if isinstance(prefixes, str | bytes | bytearray | memoryview):
        raise TypeError(f"{argument} must be a list of prefixes, not {type(prefixes).__name__}")
    return tuple(as_bytes("prefix", prefix) for prefix in prefixes)


def as_public_keys(argument: str, keys: Iterable[str]) -> tuple[str, ...]:
    """Check that the keys are public keys. A secret key must not reach the nodes, because they store and log users'
    keys."""
    texts = as_texts(argument, keys)
    if any(map(is_secret_or_mistyped, texts)):
        raise UsageError(NOT_PUBLIC)
    return texts


def as_texts(argument: str, texts: Iterable[str]) -> tuple[str, ...]:
    if isinstance(texts, str | bytes):
        raise TypeError(f"{argument} must be a list of str, not {type(texts).__name__}")
    return tuple(as_text(f"each of {argument}", text) for text in texts)


def as_text(argument: str, text: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f"{argument} must be a str, not {type(text).__name__}")
    return text
