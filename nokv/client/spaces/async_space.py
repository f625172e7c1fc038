"""A released import path, which programs and pickles may use. The package itself does not."""

from nokv.client._async.twins.space import AsyncSpace

__all__ = ["AsyncSpace"]
