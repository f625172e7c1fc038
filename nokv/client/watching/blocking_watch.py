"""A released import path, which programs and pickles may use. The package itself does not."""

from nokv.client._sync.twins.watch import Watch

__all__ = ["Watch"]
