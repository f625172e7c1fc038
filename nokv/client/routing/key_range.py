"""A released import path, which programs and pickles may use. The package itself does not."""

from nokv.client.key_range import KeyRange

__all__ = ["KeyRange"]
