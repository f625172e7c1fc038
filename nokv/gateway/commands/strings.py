"""Commands on values. Each function executes one command, or several commands that differ in one argument."""

import re
from contextlib import suppress
from decimal import Decimal, InvalidOperation, localcontext
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, invalid_expiry, number_in, set_options, ttl_ms_of
from nokv.gateway.call import Call, Request
from nokv.gateway.fairness.share import OWN_BYTES, Buffer
from nokv.gateway.resp import OK, Reply
from nokv.gateway.transaction import RedisTransaction
from nokv.proto.kv import INTEGER_MIN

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
"""The longest value of Redis. Below it, the limit of the cluster applies."""

# ---- reads ----------------------------------------------------------------------------------------------------------


async def get(call: Call, request: Request) -> Reply:
    value = await call.store.get(request[1])
    if value and len(value) > OWN_BYTES and not isinstance(call.store, RedisTransaction):
        call.session.share.hold(Buffer.VALUES, len(value))
    return value


async def mget(call: Call, request: Request) -> Reply:
    found = await call.values_of(request[1:])
    return [found.get(key) for key in request[1:]]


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


def is_put(request: Request) -> bool:
    """Whether a SET, SETEX or PSETEX sets its key independently of the old value, with or without a TTL."""
    return (
        request[0].upper() != b"SET"
        or len(request) == 3
        or (len(request) == 5 and request[3].upper() in (b"EX", b"PX"))
    )


def put_of(request: Request, now_ms: int) -> tuple[bytes, bytes, float | None]:
    """The key, the value and the TTL in seconds of a request for which `is_put` is True.

    Raises:
        CommandError: the TTL is invalid.
    """
    name = request[0].decode().lower()
    if name == "set":
        _name, key, value, *words = request
        ttl_ms = set_options(words, now_ms).ttl_ms if words else None
    else:
        _name, key, number, value = request
        if number_in(number) <= 0:
            raise invalid_expiry(name)
        ttl_ms = ttl_ms_of(number_in(number), 1 if name == "psetex" else 1000, name)
    return key, value, None if ttl_ms is None else ttl_ms / 1000


def set_needs_transaction(request: Request) -> bool:
    """Whether a SET depends on the old value in a way that the store cannot evaluate by itself."""
    return any(word.upper() in (b"XX", b"GET", b"KEEPTTL", b"EXAT", b"PXAT") for word in request[3:])


async def set_(call: Call, request: Request) -> Reply:
    """SET, SETEX and PSETEX."""
    if is_put(request):
        key, value, ttl = put_of(request, call.now_ms)
        await call.store.put(key, value, ttl=ttl)
        return OK
    _name, key, value, *words = request
    options = set_options(words, call.now_ms)
    ttl = None if options.ttl_ms is None else options.ttl_ms / 1000
    if options.if_absent and not set_needs_transaction(request):
        return OK if (await call.store.cas(key, None, value, ttl=ttl)).swapped else None
    if not set_needs_transaction(request):  # reached if an option is given twice
        await call.store.put(key, value, ttl=ttl)
        return OK
    tx = call.transaction
    old = await tx.get(key)
    allowed = old is None if options.if_absent else old is not None or not options.if_present
    if allowed and options.keep_ttl:
        tx.replace(key, value)
    elif allowed:
        await tx.put(key, value)
        if options.ttl_ms is not None:
            tx.set_expiry(key, options.ttl_ms, is_time=options.is_time)
    if options.get:
        return old
    return OK if allowed else None


async def setnx(call: Call, request: Request) -> Reply:
    return int((await call.store.cas(request[1], None, request[2])).swapped)


async def mset(call: Call, request: Request) -> Reply:
    await call.store.put_many(_pairs(request))
    return OK


async def msetnx(call: Call, request: Request) -> Reply:
    pairs = _pairs(request)
    if await call.transaction.get_many(key for key, _value in pairs):
        return 0
    await call.transaction.put_many(pairs)
    return 1


async def getset(call: Call, request: Request) -> Reply:
    old = await call.transaction.get(request[1])
    await call.transaction.put(request[1], request[2])
    return old


async def getdel(call: Call, request: Request) -> Reply:
    old = await call.transaction.get(request[1])
    if old is not None:
        await call.transaction.delete_many([request[1]])
    return old


def getex_needs_transaction(request: Request) -> bool:
    """Whether a GETEX has options. Without options, it is a simple read."""
    return len(request) > 2


async def getex(call: Call, request: Request) -> Reply:
    value = await call.store.get(request[1])
    try:
        options = set_options(request[2:], call.now_ms, "getex")
    except CommandError as error:
        if value is None and str(error) != SYNTAX_ERROR:  # Redis checks the number only if the key exists
            return None
        raise
    if value is not None and options.ttl_ms is not None:
        call.transaction.set_expiry(request[1], options.ttl_ms, is_time=options.is_time)
    elif options.persist:
        await call.transaction.touch(request[1], None)
    return value


async def add(call: Call, request: Request) -> Reply:
    """INCR, DECR, INCRBY and DECRBY."""
    return await call.store.add(request[1], increment_of(request))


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
    """INCRBYFLOAT: decimal arithmetic in the range of the long double of Redis."""
    old = await call.transaction.get(request[1])
    terms = _float_in(b"0" if old is None else old), _float_in(request[2])
    with localcontext(prec=FLOAT_BYTES_MAX):
        if not all(term.is_finite() for term in terms) or abs(result := terms[0] + terms[1]) > FLOAT_MAX:
            raise CommandError("ERR increment would produce NaN or Infinity")
        result = round(result, FLOAT_DIGITS)
    value = f"{result:f}".rstrip("0").rstrip(".").encode() if result else b"0"
    call.transaction.replace(request[1], value)
    return value


async def append(call: Call, request: Request) -> Reply:
    return await call.store.append(request[1], request[2])


async def setrange(call: Call, request: Request) -> Reply:
    """Overwrite a part of a value. A value that is shorter than the offset is first padded with zero bytes."""
    _name, key, position, part = request
    offset = number_in(position)
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value = await call.transaction.get(key) or b""
    if not part:
        return len(value)
    if offset + len(part) > VALUE_BYTES_MAX:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    call.transaction.check_value_size(offset + len(part))
    value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
    call.transaction.replace(key, value)
    return len(value)


def _pairs(request: Request) -> list[tuple[bytes, bytes]]:
    if len(request) % 2 == 0:
        raise CommandError(f"ERR wrong number of arguments for '{request[0].decode().lower()}' command")
    return list(zip(request[1::2], request[2::2], strict=True))


def _float_in(text: bytes) -> Decimal:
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
    return number or Decimal(0)  # a zero may have any exponent
