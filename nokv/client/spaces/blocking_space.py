"""A released import path, which programs and pickles may use. The package itself does not."""

from nokv.client._sync.twins.space import Space, SpaceItems, SpaceKeys, SpaceValues, SpaceView

__all__ = ["Space", "SpaceItems", "SpaceKeys", "SpaceValues", "SpaceView"]
