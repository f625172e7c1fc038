"""The parts of the Redis gateway's keys that nodes know, for rights, quotas and splits. They are stored data, so they
must not change. nokv.gateway.data.layout describes the keys."""

from typing import Final

MARK: Final = b"\0\xffnokv"
"""Follows the name of a collection. No UTF-8 text contains these bytes, and two occurrences cannot overlap."""
RECORDS: Final = b"\xff\xffdb."
"""Prefix of the gateways' own records. It lies among the prefixes of the databases, which database 0 does not list."""
SWEEPS: Final = RECORDS + b"sweep:"
