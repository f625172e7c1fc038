"""Skips periodic passes over all regions whose inputs have not changed.

A node compares its lists of regions every second, and usually nothing has changed. With a thousand idle regions these
comparisons would be most of its work.
"""


def reuse_if_equal[T](old: tuple[T, ...], new: tuple[T, ...]) -> tuple[T, ...]:
    """Return `old` if both lists are equal. A ChangeDetector compares identities, and so finds no change."""
    return old if old == new else new


class ChangeDetector:
    """Remembers the inputs with which each pass over the regions last ran."""

    def __init__(self) -> None:
        self._inputs: dict[object, tuple[object, ...]] = {}

    def unchanged(self, name: object, *inputs: object) -> bool:
        """Whether the pass `name` can be skipped, because the inputs are the same as in the last call.

        Numbers are compared by value. Other objects are compared by identity, because their owners create a new object
        for each change.
        """
        old = self._inputs.get(name, ())
        self._inputs[name] = inputs
        return len(old) == len(inputs) and all(
            new is known or (isinstance(new, int) and new == known) for new, known in zip(inputs, old, strict=True)
        )

    def reset(self, name: object) -> None:
        """Let the pass `name` run again, even with the same inputs, because it has found work that is not finished."""
        self._inputs.pop(name, None)
