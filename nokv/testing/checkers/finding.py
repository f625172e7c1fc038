"""The type in which all checkers report violations of consistency."""

from msgspec import Struct


class Anomaly(Struct, frozen=True):
    """A violation of consistency. `name` is the usual name of the anomaly in the literature, such as "G-single".
    `proof` explains the violation."""

    name: str
    proof: str

    def describe(self) -> str:
        """The violation as text of one or a few lines."""
        return f"{self.name}: {self.proof}"
