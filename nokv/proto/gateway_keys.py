"""The parts of the Redis gateway's keys that rights, quotas, splits and restores need. They are stored data, so they
must not change. nokv.gateway.data.layout describes the keys."""

from typing import Final

MARK: Final = b"\0\xffnokv"
"""Follows the name of a collection. No UTF-8 text contains these bytes, and two occurrences cannot overlap."""
NAME_BYTES_MAX: Final = 256
"""The longest name of a collection."""
RECORDS: Final = b"\xff\xffdb."
"""Prefix of the gateways' own records. It lies among the prefixes of the databases, which database 0 does not list."""
SWEEPS: Final = RECORDS + b"sweep:"
