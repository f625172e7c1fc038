"""The parts of the Redis gateway's keys that rights, quotas, splits and restores need. They are stored data, so they
must not change. nokv.gateway.data.layout describes the keys."""

from typing import Final

MARK: Final = b"\0\xffnokv"
"""Follows the name of a collection. No UTF-8 text contains these bytes, and two occurrences cannot overlap."""
NAME_BYTES_MAX: Final = 256
"""The longest name of a collection that its keys contain completely. A longer name has a stem of one byte more."""
STEM: Final = b"\xfflong"
STEM_DIGEST_BYTES: Final = 28
"""A stem is the beginning of its name, STEM, and a digest of the rest of the name."""
RECORDS: Final = b"\xff\xffdb."
"""Prefix of the gateways' own records. It lies among the prefixes of the databases, which database 0 does not list."""
SWEEPS: Final = RECORDS + b"sweep:"
MESSAGES: Final = RECORDS + b"message:"
"""Each write under this prefix is delivered to subscribers."""
GENERATION_BYTES: Final = 8
COUNTS: Final = b"#"
"""Begins the subkey of the counts of a node in the rank index of a sorted set. No other type uses this first byte."""
NODE_NUMBER_BYTES: Final = 6
"""The rest of that subkey."""
GROUPS: Final = b"g"
"""Begins the subkey of a consumer group of a stream. No other type uses this first byte."""
FENCE: Final = MARK + b"\0"
"""Follows the name of a collection in a key that never has a value. Sweeps and restores delete this key in their
commits, so they conflict with each other, but not with commands. Unlike a lock, a delete works on a full disk."""
