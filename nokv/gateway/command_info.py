"""The information that COMMAND returns about the supported commands. `command_info.txt` has the values of Redis 7.

The gateway, client libraries and proxies use it to find the keys in a request, and to distinguish reads from writes.
"""

from collections.abc import Mapping, Sequence
from importlib.resources import files
from typing import Final

from nokv.gateway.resp import Reply, Status
from nokv.proto.kv import integer_of

_NOTES: Final = {
    b"SET": b"RW and ACCESS due to the optional `GET` argument",
    b"GETEX": b"RW and UPDATE because it changes the TTL",
}
_SUBCOMMAND_WORDS: Final = {
    b"MEMORY": {b"USAGE": -3, b"HELP": 2},
    b"OBJECT": {b"REFCOUNT": 3, b"HELP": 2},
    b"XGROUP": {b"CREATE": -5, b"CREATECONSUMER": 5, b"DELCONSUMER": 5, b"DESTROY": 4, b"SETID": -5, b"HELP": 2},
    b"XINFO": {b"CONSUMERS": 4, b"GROUPS": 3, b"STREAM": -3, b"HELP": 2},
}


class KeySpec:
    """Where a request has keys, from a text "BEGIN KEYS FLAG...".

    BEGIN is the position at which the keys begin. "WORD@N" means that they begin after the first WORD from position N
    on.

    KEYS has one of three forms. In "LAST/STEP", LAST is the position of the last key, counted from BEGIN, or from the
    end if it is negative. "counted" means that the number of keys precedes them. "half" means that the first half of
    the remaining words are keys.
    """

    def __init__(self, text: str) -> None:
        begin, self._form, *self.flags = text.split()
        keyword, _, position = begin.rpartition("@")
        self._keyword = keyword.encode()
        self._position = int(position)
        self._last, self._step = map(int, self._form.split("/")) if "/" in self._form else (-1, 1)
        end = self._last + 1 + (self._position if self._last >= 0 else 0)
        self.fixed: Final = slice(self._position, end or None, self._step) if "/" in self._form else None
        """The positions of the keys, or None if the positions depend on the request."""

    def positions(self, request: Sequence[bytes]) -> slice:
        """The positions of the keys."""
        if self.fixed is not None:
            return self.fixed
        at = self._position
        if self._form == "counted":
            count = integer_of(request[at]) if at < len(request) else 0
            return slice(at + 1, at + 1 + (count if count and 0 < count < len(request) - at else 0))
        while at < len(request) and request[at].upper() != self._keyword:
            at += 1
        return slice(at + 1, at + 1 + (len(request) - at - 1) // 2)

    def reply(self) -> dict[bytes, Reply]:
        """The specification in the reply to COMMAND INFO."""
        begin: Reply = {b"type": b"index", b"spec": {b"index": self._position}}
        if self._keyword:
            begin = {b"type": b"keyword", b"spec": {b"keyword": self._keyword, b"startfrom": self._position}}
        count: Reply = {b"lastkey": self._last, b"keystep": self._step, b"limit": 2 * (self._form == "half")}
        keys: Reply = {b"type": b"range", b"spec": count}
        if self._form == "counted":
            keys = {b"type": b"keynum", b"spec": {b"keynumidx": 0, b"firstkey": 1, b"keystep": 1}}
        return {b"flags": list(map(Status, self.flags)), b"begin_search": begin, b"find_keys": keys}


class Info:
    """Information about one command, from its line of `command_info.txt`."""

    def __init__(self, line: str) -> None:
        name, words, flags, categories, keys, specs, tips = line.split("|")
        self.name: Final = name.strip().encode()
        self.words: Final = int(words)
        """The number of words in a request. A negative number is a minimum."""
        self.subcommands: Final = _SUBCOMMAND_WORDS.get(self.name, {})
        """The number of words for each subcommand, unless the command checks its subcommands itself."""
        self.flags: Final = flags.split()
        self.categories: Final = categories.split()
        self.specs: Final = [KeySpec(spec) for spec in specs.split(";") if spec.strip()]
        self._keys: Final = list(map(int, keys.split()))
        self._tips: Final = tips.encode().split()
        self._fixed: Final = self.specs[0].fixed if len(self.specs) == 1 else None

    def keys_of(self, request: Sequence[bytes]) -> Sequence[bytes]:
        """The keys in a request."""
        if self._fixed is not None:
            return request[self._fixed]
        keys = [key for spec in self.specs for key in request[spec.positions(request)]]
        # BullMQ passes "" for the keys that a script does not need
        return list(filter(None, keys)) if "no_mandatory_keys" in self.flags else keys

    def accepts(self, request: Sequence[bytes]) -> bool:
        """Whether the request has a valid number of words."""
        words = self.subcommands.get(request[1].upper(), 0) if self.subcommands and len(request) > 1 else self.words
        return len(request) == words if words >= 0 else len(request) >= -words

    def lacks_subcommand(self, request: Sequence[bytes]) -> bool:
        """Whether the request names an unknown subcommand."""
        return bool(self.subcommands) and len(request) > 1 and request[1].upper() not in self.subcommands

    def reply(self) -> Reply:
        """The entry of this command in the reply to COMMAND INFO."""
        notes: dict[bytes, Reply] = {b"notes": _NOTES[self.name]} if self.name in _NOTES else {}
        flags = list(map(Status, self.flags))
        categories = [Status("@" + word) for word in self.categories]
        specs = [notes | spec.reply() for spec in self.specs]
        return [self.name.lower(), self.words, flags, *self._keys, categories, self._tips, specs, []]


COMMAND_INFO: Final[Mapping[bytes, Info]] = {
    info.name: info for info in map(Info, files(__package__).joinpath("command_info.txt").read_text().splitlines()[1:])
}
