"""The version of this package. Programs read it as `nokv.__version__`."""

__version__ = "0.12.0.dev0"
