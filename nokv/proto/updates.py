"""Updates: the atomic operations of a transaction on one key, and their effect on a value.

A region evaluates an update during the commit, and a client evaluates it when the transaction reads the key. Both use
this module, so they get the same result.

The value of a mutation with `MutationOp.UPDATE` is the encoded tuple of its steps. The tags are on disks and must not
change.
"""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from nokv.proto.errors import LimitExceeded, OutOfBounds, TypeMismatch
from nokv.proto.fixed_texts import APPEND_LIMIT
from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN, integer_of

STEPS_MAX: Final = 256
"""Maximum number of steps in one update. Every replica evaluates them in one pass, at about 1 µs each."""
APPEND_BYTES_MAX: Final = 1 << 20
"""Longest value that an append may produce. The limit is not a setting, because all replicas must get the same
result."""

_Integer = Annotated[int, Meta(ge=INTEGER_MIN, le=INTEGER_MAX)]


class Add(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=0):
    """Add `n`. A missing value counts as 0. The sum must lie within the bounds that are given."""

    n: _Integer
    low: _Integer | None = None
    high: _Integer | None = None


class Min(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=1):
    """Keep the lower of the value and `n`."""

    n: _Integer


class Max(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=2):
    """Keep the higher of the value and `n`."""

    n: _Integer


class Append(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=3):
    """Append bytes. A missing value counts as b""."""

    suffix: bytes


class Assign(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=4):
    """Set the value. Unlike a put, this keeps the expiry."""

    value: bytes


Step = Add | Min | Max | Append | Assign
StepRefusal = TypeMismatch | OutOfBounds | LimitExceeded

encode_steps: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(Annotated[tuple[Step, ...], Meta(min_length=1, max_length=STEPS_MAX)])


def decode_steps(value: bytes) -> tuple[Step, ...]:
    """The steps in the value of an update.

    Raises:
        msgspec.DecodeError: the value has no valid steps.
    """
    steps: tuple[Step, ...] = _decoder.decode(value)
    return steps


def has_bounds(step: Step) -> bool:
    """Whether a step is an addition with a bound."""
    return isinstance(step, Add) and (step.low is not None or step.high is not None)


def apply_steps(
    key: bytes, value: bytes | None, steps: Sequence[Step], bytes_max: int = APPEND_BYTES_MAX
) -> bytes | StepRefusal:
    """The value of `key` after all steps, or the refusal of the first step that fails.

    `value` is None if the key has no value.
    """
    for step in steps:
        if isinstance(step, Assign):
            value = step.value
            continue
        outcome = _append(value, step, bytes_max) if isinstance(step, Append) else _calculate(key, value, step)
        if not isinstance(outcome, bytes):
            return outcome
        value = outcome
    assert value is not None, "an update has at least one step"
    return value


def _append(value: bytes | None, step: Append, bytes_max: int) -> bytes | LimitExceeded:
    size = len(value or b"") + len(step.suffix)
    return LimitExceeded(APPEND_LIMIT, bytes_max, size) if size > bytes_max else (value or b"") + step.suffix


def _calculate(key: bytes, value: bytes | None, step: Add | Min | Max) -> bytes | TypeMismatch | OutOfBounds:
    if value is None and not isinstance(step, Add):
        return b"%d" % step.n
    number = 0 if value is None else integer_of(value)
    if number is None:
        return TypeMismatch(key, "value is not an integer or out of range")
    if not isinstance(step, Add):
        return b"%d" % (min(number, step.n) if isinstance(step, Min) else max(number, step.n))
    result = number + step.n
    if step.low is not None and result < step.low:
        return OutOfBounds(key, number, step.n, step.low)
    if step.high is not None and result > step.high:
        return OutOfBounds(key, number, step.n, step.high)
    if not INTEGER_MIN <= result <= INTEGER_MAX:
        return TypeMismatch(key, "increment or decrement would overflow")
    return b"%d" % result
