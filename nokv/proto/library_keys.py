"""The forms of the keys that tables, queues and locks write. Splits keep such keys together, and the Redis gateway
leaves them alone. They are stored data: see nokv.tables.definition, nokv.recipes.queue_layout and
nokv.recipes.leases.lock_layout."""

import hashlib
import re
from typing import Final

from nokv.proto.region import KEY_BYTES_MAX

TABLE: Final = re.compile(rb"_table/[A-Za-z0-9_.-]{1,64}/")
"""Matches the prefix of all keys of one table."""
LOCK_SUFFIX: Final = b"\0nokv:"
LOCK_PLAIN_BYTES_MAX: Final = KEY_BYTES_MAX - 32
"""The further keys of a lock begin with the lock's key. If that key is longer than this, they use its beginning and its
hash instead, to stay within the limit for keys."""
HELD: Final = b"held"
"""Follows the `lock_prefix` in the key that exists while the lock is held."""

_TIME: Final = rb"0[0-9a-f]{15}"
_SUFFIX: Final = rb"(?:(?:fe0{7})?0[0-9a-f]|f[ef])[0-9a-f]{22}"
_ID: Final = rb"(?:(?:[+-]\d\d)?%b%b|0[67][0-9a-f]{14}000[0-9a-f]{13})" % (_TIME, _SUFFIX)
"""The second form is that of versions 0.2 and 0.3. It is narrow, because it has the length of an MD5 hash."""
_FURTHER_KEY: Final = re.compile(
    rb"(?:(?:job|dead-reason|intake:(?:when|moved|past)):%(id)b"
    rb"|claim:%(id)b(?::attempt|:[0-9a-f]{20,31})?"
    rb"|held:%(id)b[0-9a-f]{8}"
    rb"|idle-worker:%(time)b(?:%(suffix)b)?"
    rb"|intake:(?:[0-9a-f]{31}|label:(?:fe(?:0{7}0[0-9a-f])?[0-9a-f]{22}|ff[0-9a-f]{14}))"
    rb"|outcome:%(suffix)b(?::value|:result)?"
    rb"|on-dead:installed"
    rb"|\0nokv:(?:held|fence|(?:marker|wait):[0-9a-f]{16})"
    rb")\Z" % {b"id": _ID, b"time": _TIME, b"suffix": _SUFFIX}
)
"""Matches the end of a key of a queue, or of a further key of a lock. It requires the whole form of an ID, because
other programs also have keys such as `app:job:` with a UUID or a hash."""
_ENDINGS: Final = b":attempt", b":held", b":fence", b":value", b":result", b":installed"
_LOCK_VALUE: Final = re.compile(rb"\d{1,20} ")


def is_library_key(key: bytes) -> bool:
    """Whether a key has the form of a key of a table or queue, or of a further key of a lock.

    The lock's own key has no such form. It is a key that expires, and for which a key with its `lock_prefix` exists.
    """
    if TABLE.match(key):
        return True
    # The search visits each byte, so most keys are ruled out by their end first.
    has_ending = not key[-16:].rstrip(b"0123456789abcdef") or key.endswith(_ENDINGS)
    return has_ending and _FURTHER_KEY.search(key, 1) is not None


def lock_prefix(key: bytes) -> bytes:
    """The prefix of the further keys of the lock with this key."""
    if len(key) > LOCK_PLAIN_BYTES_MAX:
        key = key[: LOCK_PLAIN_BYTES_MAX - 32] + hashlib.sha256(key).digest()
    return key + LOCK_SUFFIX


def may_be_lock_value(value: bytes) -> bool:
    """Whether a value begins like that of a lock."""
    return _LOCK_VALUE.match(value) is not None
