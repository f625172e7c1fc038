"""Runs scripts about configuration changes. The commands `simple`, `enter-joint` and `leave-joint` change one
configuration according to the rules in `nokv/raft/peers/confchange.py`."""

from nokv.proto.ids import PeerId
from nokv.proto.raft import ConfChangeSingle, ConfChangeType
from nokv.raft.errors import ConfChangeError
from nokv.raft.peers.confchange import enter_joint, leave_joint, simple
from nokv.raft.peers.tracker import Tracker
from tests.server.raft.conformance.script import Directive, ScriptError

LETTERS = {
    "v": ConfChangeType.ADD_VOTER,
    "l": ConfChangeType.ADD_LEARNER,
    "r": ConfChangeType.REMOVE,
    "u": ConfChangeType.UPDATE,
}


def parse_changes(text: str) -> tuple[ConfChangeSingle, ...]:
    """Parse changes such as `v1 l2 r3 u4`.

    Raises:
        ScriptError: a change cannot be parsed.
    """
    changes = []
    for token in text.split():
        if len(token) < 2 or not token[1:].isdigit():
            raise ScriptError(f"unknown token {token}")
        if token[0] not in LETTERS:
            raise ScriptError(f"unknown input: {token}")
        changes.append(ConfChangeSingle(LETTERS[token[0]], PeerId(int(token[1:]))))
    return tuple(changes)


class ConfChangeScript:
    """The configuration of one script. The last log index rises by one with each directive."""

    def __init__(self) -> None:
        self._tracker = Tracker(10, 0)
        self._last_index = 0

    def __call__(self, directive: Directive) -> str:
        """Run one directive."""
        last_index, self._last_index = self._last_index, self._last_index + 1
        try:
            changes = parse_changes(directive.input)
            if directive.command == "simple":
                changed = simple(self._tracker, last_index, changes)
            elif directive.command == "enter-joint":
                auto_leave = directive.value("autoleave", "false") == "true"
                changed = enter_joint(self._tracker, last_index, changes, auto_leave=auto_leave)
            elif directive.command == "leave-joint":
                if changes:
                    return "this command takes no input\n"
                changed = leave_joint(self._tracker, last_index)
            else:
                return "unknown command"
        except (ConfChangeError, ScriptError) as error:
            return f"{error}\n"
        self._tracker.switch(*changed)
        progress = "".join(f"{peer}: {one.describe()}\n" for peer, one in self._tracker.progress.items())
        return f"{self._tracker.config.describe()}\n{progress}"
