"""Commands on the bits of a string. Bit 0 is the highest bit of the first byte."""

import operator
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.resp import Reply
from nokv.gateway.types.counts import chunks
from nokv.gateway.types.strings import VALUE_BYTES_MAX
from nokv.proto.kv import integer_of

_OPERATORS: Final[dict[bytes, Callable[[int, int], int]]] = {
    b"AND": operator.and_,
    b"OR": operator.or_,
    b"XOR": operator.xor,
    b"NOT": operator.xor,
}
_BITFIELD_WORDS: Final = {b"GET": 3, b"SET": 4, b"INCRBY": 4, b"OVERFLOW": 2}


class _Operation(NamedTuple):
    """A GET, SET or INCRBY of BITFIELD."""

    name: bytes
    offset: int
    width: int
    is_signed: bool = False
    number: int = 0
    overflow: bytes = b"WRAP"

    def apply(self, value: bytearray) -> int | None:
        """Apply the operation to `value`, and return its reply.

        REQUIRES: `value` is long enough for the written bits.
        """
        size = 1 << self.width
        stop = self.offset + self.width
        least = -size // 2 if self.is_signed else 0
        old = (_bits(value, self.offset, stop) - least) % size + least
        if self.name == b"GET":
            return old
        if self.name == b"INCRBY":
            new = old + self.number
        else:
            new = self.number if self.is_signed else self.number % (1 << 64)
        if not least <= new < least + size:
            if self.overflow == b"FAIL":
                return None
            new = (new - least) % size + least if self.overflow == b"WRAP" else min(max(new, least), least + size - 1)
        first = self.offset // 8
        end = (stop + 7) // 8
        flipped = ((old ^ new) % size) << (-stop % 8)
        value[first:end] = (int.from_bytes(value[first:end]) ^ flipped).to_bytes(end - first)
        return new if self.name == b"INCRBY" else old


def _bits(value: bytes | bytearray, start: int, stop: int) -> int:
    """The bits from `start` to before `stop` as a number. Bits beyond the value are 0."""
    first = start // 8
    end = (stop + 7) // 8
    return (int.from_bytes(value[first:end].ljust(end - first, b"\0")) >> (-stop % 8)) & ((1 << (stop - start)) - 1)


def _offset_in(text: bytes, unit: int = 1) -> int:
    if (offset := integer_of(text)) is None or not 0 <= offset * unit < 8 * VALUE_BYTES_MAX:
        raise CommandError("ERR bit offset is not an integer or out of range")
    return offset * unit


def _unit_in(words: Sequence[bytes]) -> int:
    """Parse the option BIT or BYTE of a range. Returns the size of that unit in bits."""
    if (unit := words[0].upper() if words else b"BYTE") not in (b"BIT", b"BYTE"):
        raise CommandError(SYNTAX_ERROR)
    return 1 if unit == b"BIT" else 8


def _bounds(value: bytes, first: int, last: int, unit: int) -> tuple[int, int]:
    """The start and stop of a range in bits. Negative positions count from the end."""
    length = 8 * len(value) // unit
    first, last = (max(0, at + length) if at < 0 else at for at in (first, last))
    stop = min(last + 1, length)
    return min(first, stop) * unit, stop * unit


async def _apply(call: Call, key: bytes, operations: Sequence[_Operation]) -> list[int | None]:
    old = await call.store.get(key) or b""
    size_bytes = max(((one.offset + one.width + 7) // 8 for one in operations if one.name != b"GET"), default=0)
    call.store.count_write(size_bytes)
    value = bytearray(old.ljust(size_bytes, b"\0"))
    replies = [operation.apply(value) async for chunk in chunks(call, operations) for operation in chunk]
    if value != old:
        call.store.replace(key, bytes(value))
    return replies


async def getbit(call: Call, request: Request) -> Reply:
    offset = _offset_in(request[2])
    return _bits(await call.store.get(request[1]) or b"", offset, offset + 1)


async def setbit(call: Call, request: Request) -> Reply:
    offset = _offset_in(request[2])
    if request[3] not in (b"0", b"1"):
        raise CommandError("ERR bit is not an integer or out of range")
    return (await _apply(call, request[1], [_Operation(b"SET", offset, 1, number=int(request[3]))]))[0]


async def bitcount(call: Call, request: Request) -> Reply:
    if (value := await call.store.get(request[1])) is None:
        return 0
    if len(request) not in (2, 4, 5):
        raise CommandError(SYNTAX_ERROR)
    first, last = map(number_in, request[2:4]) if len(request) > 2 else (0, -1)
    return 0 if last < first < 0 else _bits(value, *_bounds(value, first, last, _unit_in(request[4:]))).bit_count()


async def bitpos(call: Call, request: Request) -> Reply:
    """BITPOS. If the request gives no end of the range, the value is treated as if zeros followed it."""
    if (bit := number_in(request[2])) not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")
    if (value := await call.store.get(request[1])) is None:
        return -bit
    if len(request) > 6:
        raise CommandError(SYNTAX_ERROR)
    first = number_in(request[3]) if len(request) > 3 else 0
    unit = _unit_in(request[5:])
    has_end = len(request) > 4
    start, stop = _bounds(value, first, number_in(request[4]) if has_end else -1, unit)
    matches = _bits(value, start, stop) ^ (0 if bit else (1 << (stop - start)) - 1)
    return -1 if not matches and (bit or has_end or start == stop) else stop - matches.bit_length()


async def bitop(call: Call, request: Request) -> Reply:
    if (name := request[1].upper()) not in _OPERATORS:
        raise CommandError(SYNTAX_ERROR)
    if name == b"NOT" and len(request) != 4:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    values = [await call.store.get(key) or b"" for key in request[3:]]
    size_bytes = max(map(len, values))
    result = (1 << 8 * size_bytes) - 1 if name in (b"AND", b"NOT") else 0
    async for [value] in chunks(call, values, 1):
        # With little-endian numbers, a short value behaves as if it ended with zero bytes.
        result = _OPERATORS[name](result, int.from_bytes(value, "little"))
    if size_bytes:
        call.store.put(request[2], result.to_bytes(size_bytes, "little"))
    else:
        call.store.delete(request[2])
    return size_bytes


async def bitfield(call: Call, request: Request) -> Reply:
    """BITFIELD and BITFIELD_RO."""
    operations: list[_Operation] = []
    at = 2
    overflow = b"WRAP"
    time_slice = call.session.share.time_slice()
    while at < len(request):
        name = request[at].upper()
        if name not in _BITFIELD_WORDS or (end := at + _BITFIELD_WORDS[name]) > len(request):
            raise CommandError(SYNTAX_ERROR)
        if name != b"OVERFLOW":
            operations.append(_operation_in(request[at:end], overflow))
        elif (overflow := request[at + 1].upper()) not in (b"WRAP", b"SAT", b"FAIL"):
            raise CommandError("ERR Invalid OVERFLOW type specified")
        at = end
        if time_slice.is_over:
            await time_slice.pause()
    if request[0].upper() == b"BITFIELD_RO" and any(operation.name != b"GET" for operation in operations):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return await _apply(call, request[1], operations)


def _operation_in(words: Sequence[bytes], overflow: bytes) -> _Operation:
    name, kind, position, *number = words
    is_signed = kind[:1] == b"i"
    width = integer_of(kind[1:]) or 0
    if kind[:1] not in (b"i", b"u") or not 1 <= width <= 63 + is_signed:
        raise CommandError(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
        )
    offset = _offset_in(position[1:], width) if position.startswith(b"#") else _offset_in(position)
    return _Operation(name.upper(), offset, width, is_signed, number_in(number[0]) if number else 0, overflow)


COMMANDS: Final = {
    b"GETBIT": Command(getbit),
    b"SETBIT": Command(setbit),
    b"BITCOUNT": Command(bitcount),
    b"BITPOS": Command(bitpos),
    b"BITOP": Command(bitop),
    b"BITFIELD": Command(bitfield),
    b"BITFIELD_RO": Command(bitfield),
}
