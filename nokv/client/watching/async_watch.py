"""A released import path, which programs and pickles may use. The package itself does not."""

from nokv.client._async.twins.watch import AsyncWatch

__all__ = ["AsyncWatch"]
