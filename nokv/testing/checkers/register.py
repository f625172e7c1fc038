"""The sequential specification of a register: what `get`, `put`, `delete`, `cas` and `add` do to one key. The
linearizability checker and the brute-force checker of its tests compare histories with this specification.

A state is an integer, or None if the key has no value. `step` depends only on its arguments.
"""

from typing import Final, assert_never

from nokv.testing.checkers.operations import Add, Cas, Delete, Get, Match, Put, RegisterOperation

State = int | None


class Impossible:
    """`step` returns this value if the operation cannot have returned the recorded result."""


IMPOSSIBLE: Final = Impossible()


def step(state: State, operation: RegisterOperation, *, told: bool) -> State | Impossible:
    """The state of a register after an operation. `told` means that the client received the result. In that case,
    returns IMPOSSIBLE if the result contradicts `state`."""
    match operation:
        case Get():
            return state if not told or operation.value == state else IMPOSSIBLE
        case Put():
            return operation.value
        case Delete():
            return None
        case Cas():
            return _cas(state, operation, told)
        case Add():
            total = (state or 0) + operation.by
            return total if not told or operation.total in (None, total) else IMPOSSIBLE
        case Match() if state in operation.among:
            return None if operation.deletes else state
        case Match():
            return IMPOSSIBLE if told else state
        case _:
            assert_never(operation)


def _cas(state: State, operation: Cas, told: bool) -> State | Impossible:
    matches = state == operation.expect
    if told and (matches != operation.swapped or (not matches and operation.found != state)):
        return IMPOSSIBLE
    return operation.new if matches else state


def only_looks(operation: RegisterOperation, *, told: bool) -> bool:
    """Whether the operation changed nothing, according to its result."""
    if isinstance(operation, Match):
        return not operation.deletes
    return isinstance(operation, Get) or (told and isinstance(operation, Cas) and not operation.swapped)
