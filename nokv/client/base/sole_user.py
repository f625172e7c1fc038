"""Notices that two threads or tasks use an object at the same time."""


class SoleUser:
    """Like a lock that never waits. Its user may enter it again, and one `leave` always frees it.

    So a program can continue after a KeyboardInterrupt between `enter` and `leave`. An ordinary lock would stay taken.
    """

    __slots__ = ("_users", "leave")

    def __init__(self) -> None:
        self._users: dict[None, object] = {}
        """Has at most one entry, which `setdefault` tests and sets in one step."""
        self.leave = self._users.clear

    def enter(self, user: object) -> bool:
        """Returns False if another user has entered and not left."""
        return self._users.setdefault(None, user) is user
