"""Commands on values. Each function executes one command, or several commands that differ in one argument."""

import re
from contextlib import suppress
from decimal import Decimal, InvalidOperation, localcontext
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, invalid_expiry, number_in, set_options, ttl_ms_of
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import BOXED, Kind
from nokv.gateway.resp import OK, Reply
from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN

FLOAT_DIGITS: Final = 17
"""Number of digits after the decimal point that INCRBYFLOAT keeps, as in Redis."""
FLOAT_BYTES_MAX: Final = 5119
"""The longest number that Redis reads."""
FLOAT_MIN: Final = Decimal("1.82e-4951")
FLOAT_MAX: Final = Decimal("1.189731495357231765e4932")
"""The range of the long double of Redis."""
_DECIMAL: Final = re.compile(rb"[+-]?(?:(?:\d++\.?\d*+|\.\d++)(?:e[+-]?\d++)?|inf|infinity)", re.IGNORECASE)
_HEXADECIMAL: Final = re.compile(rb"[+-]?0x[0-9a-f.]++(?:p[+-]?\d++)?", re.IGNORECASE)
VALUE_BYTES_MAX: Final = 512 << 20
"""The longest value that Redis allows. Shorter values must still pass the gateway's own, lower limit."""

# ---- reads ----------------------------------------------------------------------------------------------------------


async def get(call: Call, request: Request) -> Reply:
    return await call.store.get(request[1])


async def mget(call: Call, request: Request) -> Reply:
    values = list(map(call.store.value, request[1:]))
    boxes = dict.fromkeys(one for one in values if isinstance(one, Collection) and one.kind is Kind.STRING)
    await call.store.prefetch((box, (BOXED,)) for box in boxes)
    return [(await one.get(BOXED) if one in boxes else None) if isinstance(one, Collection) else one for one in values]


async def strlen(call: Call, request: Request) -> Reply:
    return len(await call.store.get(request[1]) or b"")


async def getrange(call: Call, request: Request) -> Reply:
    """GETRANGE and SUBSTR: both positions are included, and negative positions are counted from the
    end of the value."""
    start, end = number_in(request[2]), number_in(request[3])
    value = await call.store.get(request[1]) or b""
    if start < 0 and end < 0 and start > end:
        return b""
    first, last = (max(0, at + len(value)) if at < 0 else at for at in (start, end))
    return value[first : last + 1]


# ---- writes ---------------------------------------------------------------------------------------------------------


def overwrites(request: Request) -> bool:
    """Whether a request only publishes a message or sets strings, independently of the old values."""
    name = request[0].upper()
    if name == b"SET":
        return len(request) == 3 or (len(request) == 5 and request[3].upper() in (b"EX", b"PX"))
    return name in (b"SETEX", b"PSETEX", b"MSET", b"PUBLISH")


async def set_(call: Call, request: Request) -> Reply:
    store = call.store
    key = request[1]
    value = request[2]
    if len(request) == 3:
        store.put(key, value)
        return OK
    options = set_options(request[3:], call.now_ms)
    old = await store.get(key) if options.get else None
    exists = store.kind(key) is not None
    allowed = not exists if options.if_absent else exists or not options.if_present
    if allowed and options.keep_ttl:
        store.replace(key, value)
    elif allowed:
        store.put(key, value, options.ttl_ms)
        store.set_expiry(key, options.ttl_ms, is_time=options.is_time)
    if options.get:
        return old
    return OK if allowed else None


async def setex(call: Call, request: Request) -> Reply:
    """SETEX and PSETEX."""
    name = request[0].decode().lower()
    number = number_in(request[2])
    if number <= 0:
        raise invalid_expiry(name)
    call.store.put(request[1], request[3], ttl_ms_of(number, 1 if name == "psetex" else 1000, name))
    return OK


async def mset(call: Call, request: Request) -> Reply:
    for key, value in _pairs(request):
        call.store.put(key, value)
    return OK


async def msetnx(call: Call, request: Request) -> Reply:
    """MSETNX and SETNX."""
    if any(call.store.kind(key) for key, _value in _pairs(request)):
        return 0
    await mset(call, request)
    return 1


async def getset(call: Call, request: Request) -> Reply:
    old = await call.store.get(request[1])
    call.store.put(request[1], request[2])
    return old


async def getdel(call: Call, request: Request) -> Reply:
    old = await call.store.get(request[1])
    if old is not None:
        call.store.delete(request[1])
    return old


async def getex(call: Call, request: Request) -> Reply:
    try:
        options = set_options(request[2:], call.now_ms, "getex")
    except CommandError as error:
        # A missing key hides an invalid expiry time, because Redis checks the number only after it has found the key.
        if str(error) != SYNTAX_ERROR and await call.store.get(request[1]) is None:
            return None
        raise
    value = await call.store.get(request[1])
    if value is not None and options.ttl_ms is not None:
        call.store.set_expiry(request[1], options.ttl_ms, is_time=options.is_time)
    elif options.persist and call.store.expire_ms(request[1]):
        call.store.set_expiry(request[1], None)
    return value


async def add(call: Call, request: Request) -> Reply:
    """INCR, DECR, INCRBY and DECRBY."""
    store = call.store
    step = increment_of(request)
    old = await store.get(request[1])
    number = step + (0 if old is None else number_in(old))
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    store.replace(request[1], b"%d" % number)
    return number


def increment_of(request: Request) -> int:
    """The number that an INCR, DECR, INCRBY or DECRBY adds.

    Raises:
        CommandError: the number is invalid.
    """
    number = number_in(request[2]) if len(request) > 2 else 1
    if request[0][:1].upper() != b"D":
        return number
    if number == INTEGER_MIN:
        raise CommandError("ERR decrement would overflow")
    return -number


async def incrbyfloat(call: Call, request: Request) -> Reply:
    old = await call.store.get(request[1])
    value = float_sum(float_in(b"0" if old is None else old), float_in(request[2]))
    call.store.replace(request[1], value)
    return value


def float_sum(first: Decimal, second: Decimal) -> bytes:
    """Add with decimal arithmetic in the range of the long double of Redis. Raises CommandError."""
    with localcontext(prec=FLOAT_BYTES_MAX):
        if not (first.is_finite() and second.is_finite()) or abs(result := first + second) > FLOAT_MAX:
            raise CommandError("ERR increment would produce NaN or Infinity")
        result = round(result, FLOAT_DIGITS)
    return f"{result:f}".rstrip("0").rstrip(".").encode() if result else b"0"


async def append(call: Call, request: Request) -> Reply:
    value = (await call.store.get(request[1]) or b"") + request[2]
    call.store.replace(request[1], value)
    return len(value)


async def setrange(call: Call, request: Request) -> Reply:
    """Overwrite a part of a value. A value that is shorter than the offset is first padded with zero bytes."""
    _name, key, position, part = request
    offset = number_in(position)
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value = await call.store.get(key) or b""
    if not part:
        return len(value)
    if offset + len(part) > VALUE_BYTES_MAX:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    call.store.count_write(offset + len(part))
    value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
    call.store.replace(key, value)
    return len(value)


def _pairs(request: Request) -> list[tuple[bytes, bytes]]:
    if len(request) % 2 == 0:
        raise CommandError(f"ERR wrong number of arguments for '{request[0].decode().lower()}' command")
    return list(zip(request[1::2], request[2::2], strict=True))


def float_in(text: bytes) -> Decimal:
    """A number in the forms of C's strtold. It may be infinite."""
    number = Decimal("nan")
    if len(text) <= FLOAT_BYTES_MAX:
        with suppress(InvalidOperation, ValueError, OverflowError):
            if _DECIMAL.fullmatch(text):
                number = Decimal(text.decode())
            elif _HEXADECIMAL.fullmatch(text):
                number = Decimal(float.fromhex(text.decode()))
    if number.is_nan() or (number.is_finite() and number and not FLOAT_MIN < number.copy_abs() <= FLOAT_MAX):
        raise CommandError("ERR value is not a valid float")
    return number or Decimal(0)  # normalise zero, which has passed the range check with any exponent


COMMANDS: Final = {
    b"GET": Command(get),
    b"MGET": Command(mget),
    b"STRLEN": Command(strlen),
    b"GETRANGE": Command(getrange),
    b"MSET": Command(mset),
    b"MSETNX": Command(msetnx),
    b"GETSET": Command(getset),
    b"GETDEL": Command(getdel),
    b"GETEX": Command(getex),
    b"INCRBYFLOAT": Command(incrbyfloat),
    b"APPEND": Command(append),
    b"SETRANGE": Command(setrange),
    b"SUBSTR": Command(getrange),
    b"SET": Command(set_),
    b"SETEX": Command(setex),
    b"PSETEX": Command(setex),
    b"SETNX": Command(msetnx),
    b"INCR": Command(add),
    b"DECR": Command(add),
    b"INCRBY": Command(add),
    b"DECRBY": Command(add),
}
