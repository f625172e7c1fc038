"""The configuration of a client from a URL, keyword arguments and the environment, checked as a whole.

Grammar::

    url     := scheme "://" host ("," host)* ["/"] ["?" option ("&" option)*]
    scheme  := "nokv" | "nokv+curve"
    host    := name [":" port] | "[" IPv6 "]" [":" port]         port defaults to 6658
    option  := "timeout=" span | "txn_timeout=" span | "connect_timeout=" span | "max_inflight=" n
             | "client_name=" text | "cluster_id=" n | "read=leader" | "topology=" path
             | "isolation=" ("snapshot" | "serializable") | "zone=" text | "reserve_timeout=" span
             | "call_window=" n | "discover=" ("0" | "1")
             | "server_key=" Z85 | "key=" path                   with nokv+curve
    span    := a duration of nokv.settings.units                 seconds if no unit is given

- Unknown options are errors.
- `server_key` is given once for all hosts, or once for each host in their order.
- Arguments in code override options of the URL.
- A configuration can be pickled. It contains only the path of a key file, never a secret.
"""

import os
import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import parse_qsl, unquote

from msgspec import Struct, structs

from nokv.client.errors import UsageError
from nokv.client.limits import Isolation, checked_isolation, checked_seconds
from nokv.config import ConfigError, parse_address
from nokv.proto.labels import label_fault
from nokv.proto.waiting.reservations import HOLD_MS_MAX
from nokv.settings.units import UnitError, parse_duration

URL_DEFAULT: Final = "nokv://127.0.0.1:6658"
PORT_DEFAULT: Final = 6658
CALL_WINDOW_DEFAULT: Final = 1024
SERVER_KEY_CHARS: Final = 40
"""Length of a CURVE public key in Z85."""


class ClientConfig(Struct, frozen=True, kw_only=True):
    """All settings of a client. Pass `client.config` to another process to make an equal client there."""

    seeds: tuple[str, ...] = ()
    """"host:port" of the nodes to ask first. One of them must answer. With a topology file, no seed is needed."""
    topology: str = ""
    """Path of the static topology file. With it, the client starts without asking a node."""
    timeout: float = 5.0
    """Seconds that a call may take, with all retries."""
    txn_timeout: float = 10.0
    """Seconds that a transaction may take, with all attempts and the commit."""
    connect_timeout: float = 2.0
    """Seconds within which a node must complete the handshake."""
    max_inflight: int = 1024
    """Requests in flight at the same time. Further requests wait, at most until their deadline."""
    client_name: str = ""
    """Name of the client in the nodes' lists."""
    cluster_id: int = 0
    """Refuse nodes of other clusters. With 0, the first node determines the cluster."""
    read: str = "leader"
    """Who answers reads. "leader" is the only value. For a single read, see `get(read_mode=)`."""
    server_key: str = ""
    """CURVE public key of the seeds, in Z85, unless `seed_keys` has one for each."""
    key_file: str = ""
    """Path of the client's CURVE key file. "" generates a key for this client."""
    curve: bool = False
    """Whether connections are encrypted."""
    isolation: Isolation = "serializable"
    """Isolation level of transactions that do not specify a level."""
    zone: str = ""
    """The zone in which the program runs. Follower reads go to a replica in this zone."""
    seed_keys: tuple[str, ...] = ()
    """CURVE public key of each seed, if their keys differ."""
    reserve_timeout: float | None = None
    """Seconds for which one attempt of a transaction may make writers of its keys wait. With None, they may wait until
    the attempt ends."""
    call_window: int = CALL_WINDOW_DEFAULT
    """How many calls of an asynchronous client begin at once. Further calls wait while the running calls are slow. With
    0, no call waits."""
    keeps_call_window: bool = False
    """Whether the window stays at least `call_window` while calls time out. This matters only for the default size,
    because any other size is always kept."""
    discover: bool = True
    """Whether the client asks for new nodes in the background, also while it makes no calls."""

    def __post_init__(self) -> None:
        """Check all settings, so that a bad value is reported where it is given."""
        _require(bool(self.seeds or self.topology), "no node was given: pass a host or a topology file")
        _require(0 < self.timeout < 1e6, f"timeout is {self.timeout}: pass 0 < seconds < 1e6")
        _require(0 < self.txn_timeout < 1e6, f"txn_timeout is {self.txn_timeout}: pass 0 < seconds < 1e6")
        _require(0 < self.connect_timeout < 1e6, f"connect_timeout is {self.connect_timeout}: pass 0 < seconds < 1e6")
        too_short = self.reserve_timeout is not None and not 1000 * self.reserve_timeout >= HOLD_MS_MAX
        _require(not too_short, f"reserve_timeout is {self.reserve_timeout}: pass {HOLD_MS_MAX // 1000} s or more")
        _require(self.max_inflight > 0, f"max_inflight must be above 0, not {self.max_inflight}")
        _require(self.call_window >= 0, f"call_window must be 0 or more, not {self.call_window}")
        _require(self.cluster_id >= 0, f"cluster_id must be 0 or more, not {self.cluster_id}")
        _require(self.read == "leader", f"read must be 'leader', not {self.read!r}")
        checked_isolation(self.isolation)
        _require(not label_fault(self.zone), f"zone: {label_fault(self.zone)}")
        for key in (self.server_key, *self.seed_keys):
            _require(
                len(key) in (0, SERVER_KEY_CHARS),
                f"server_key has {len(key)} characters instead of {SERVER_KEY_CHARS}; {_QUOTING}",
            )
        _require(
            len(self.seed_keys) in (0, len(self.seeds)),
            f"server_key is given {len(self.seed_keys)} times for {len(self.seeds)} hosts: give one for each host",
        )
        with_key = not self.curve or all(self.keyed_seeds.values())
        _require(with_key, "the nokv+curve URL lacks the node's public key: add ?server_key=...")

    @property
    def keyed_seeds(self) -> dict[str, str]:
        """Each seed with its public key; "" without encryption."""
        return dict(zip(self.seeds, self.seed_keys or [self.server_key] * len(self.seeds), strict=True))

    @property
    def address(self) -> str:
        """The nodes in the form of a URL without options, or the path of the topology file. For messages."""
        if not self.seeds:
            return self.topology
        return f"{'nokv+curve' if self.curve else 'nokv'}://{','.join(self.seeds)}"


_SPANS: Final = ("timeout", "txn_timeout", "connect_timeout", "reserve_timeout")
_COUNTS: Final = ("max_inflight", "cluster_id", "call_window")
_SWITCHES: Final = ("discover",)
_TEXTS: Final = ("client_name", "read", "topology", "isolation", "zone")
_CURVE: Final = {"server_key": "server_key", "key": "key_file"}
_QUOTING: Final = "inside a value of a URL, write & as %26 and % as %25"


def config_of(
    url: str | ClientConfig | None, given: Mapping[str, object], environ: Mapping[str, str] = os.environ
) -> ClientConfig:
    """The configuration from a URL (None: $NOKV_URL, else the local node) and keyword arguments.

    Arguments that are None count as missing. With a topology file, no URL is needed. A ClientConfig may replace the
    URL; the arguments then override its fields. Values may be strings as in a URL, e.g. from an environment variable.

    Raises:
        UsageError: the URL or a value is invalid.
        TypeError: an argument has the wrong type.
    """
    arguments = {name: _argument(name, value) for name, value in given.items() if value is not None}
    if "server_key" in arguments:
        arguments["seed_keys"] = ()
    if url is None:
        url = environ.get("NOKV_URL") or ("" if "topology" in arguments else URL_DEFAULT)
    if isinstance(url, ClientConfig):
        config = structs.replace(url, **_with_kept_window(arguments))
    elif isinstance(url, str):
        fields = _with_kept_window((parse_url(url) if url else {}) | arguments)
        config = ClientConfig(**fields)  # type: ignore[arg-type]  # names and types are those of the two sources
    else:
        raise TypeError(f"the URL must be a str or a ClientConfig, not {type(url).__name__}")
    for name in _CURVE.values():
        is_ignored = bool(arguments.get(name)) and not config.curve and "curve" not in arguments
        _require(not is_ignored, f"{name} has no effect with nokv://: use nokv+curve://")
    return config


def _with_kept_window(fields: dict[str, object]) -> dict[str, object]:
    """Set `keeps_call_window` if the program has passed the default `call_window` explicitly."""
    if fields.get("call_window") == CALL_WINDOW_DEFAULT:
        return fields | {"keeps_call_window": True}
    return fields


def parse_url(url: str) -> dict[str, object]:
    """The fields of ClientConfig that a URL contains.

    Raises:
        UsageError: the URL is invalid.
    """
    scheme, separator, rest = url.partition("://")
    _require(
        bool(separator) and scheme in ("nokv", "nokv+curve"),
        f"{_shown(url)} does not begin with nokv:// or nokv+curve://",
    )
    place, _, query = rest.partition("?")
    hosts, _, path = place.partition("/")
    _require(not path, f"the URL has the path {_shown(path)}: remove the path")
    seeds = tuple(_address(host) for host in hosts.split(",") if host)
    fields: dict[str, object] = {"seeds": seeds}
    if scheme == "nokv+curve":
        fields["curve"] = True
    # Z85 contains "+", "&" and "%", among others. A key may have an unquoted "+", which `parse_qsl` would turn into a
    # space, so quote it first.
    try:
        options = parse_qsl(query.replace("+", "%2B"), keep_blank_values=True, strict_parsing=bool(query))
    except ValueError:
        raise UsageError(f"the URL has an option that is not name=value; {_QUOTING}") from None
    for name, value in options:
        fields[_CURVE.get(name, name)] = _option(name, value, scheme)
    keys = tuple(value for name, value in options if name == "server_key")
    if len(seeds) > 1 and len(set(keys)) > 1:
        fields["seed_keys"] = keys
    return fields


def _argument(name: str, value: object) -> object:
    """Convert an argument to the type of its field in ClientConfig."""
    if name in _SPANS:
        return _seconds(name, value) if isinstance(value, str) else checked_seconds(name, value)
    if name in _SWITCHES:
        return _switch(name, value) if isinstance(value, str) else bool(value)
    if name in _COUNTS:
        if isinstance(value, int):
            return value
        expected = "a whole number"
    elif name == "curve":
        return bool(value)
    else:
        value = os.fspath(value) if isinstance(value, os.PathLike) else value
        expected = "a str"
    if not isinstance(value, str):
        raise TypeError(f"{name} must be {expected}, not {type(value).__name__}")
    return _count(name, value) if name in _COUNTS else value


def _option(name: str, value: str, scheme: str) -> object:
    if name in _SPANS:
        return _seconds(name, value)
    if name in _COUNTS:
        return _count(name, value)
    if name in _TEXTS:
        return value
    if name in _SWITCHES:
        return _switch(name, value)
    known = ", ".join((*_SPANS, *_COUNTS, *_TEXTS, *_CURVE, *_SWITCHES))
    _require(name in _CURVE, f"unknown option {name!r:.40}; known: {known}")
    _require(scheme == "nokv+curve", f"{name} has no effect with nokv://: use nokv+curve://")
    return value


def _seconds(name: str, text: str) -> float:
    try:
        return float(parse_duration(text))
    except UnitError as error:
        raise UsageError(f"{name} must be a time: {error}") from None


def _shown(text: str) -> str:
    """A part of a URL for a message, without the password or the options that a URL of another service may have."""
    return repr(re.sub(r"^(\w+://)?.*@", r"\1...@", text).partition("?")[0][:80])


def _count(name: str, text: str) -> int:
    _require(text.isascii() and text.isdigit(), f"{name} must be a whole number, not {text!r:.80}")
    return int(text)


def _switch(name: str, text: str) -> bool:
    _require(text in ("0", "1"), f"{name} must be 0 or 1, not {text!r:.80}")
    return text == "1"


def _address(text: str) -> str:
    host = unquote(text)
    port = ""
    if host.startswith("["):
        inner, bracket, tail = host.partition("]")
        _require(bool(bracket) and (not tail or tail.startswith(":")), f"{_shown(text)} is not [IPv6]:port")
        host = inner + "]"
        port = tail[1:]
    elif ":" in host:
        host, _, port = host.rpartition(":")
    _require(bool(host) and (host.startswith("[") or ":" not in host), f"{_shown(text)} is not host:port")
    _require(not port or (port.isascii() and port.isdigit() and 0 < int(port) < 65536), f"{_shown(text)}: bad port")
    address = f"{host}:{port or PORT_DEFAULT}"
    if not host.startswith("["):
        try:
            parse_address("", address)
        except ConfigError as error:
            raise UsageError(error.reason) from error
    return address


def _require(condition: bool, reason: str) -> None:
    if not condition:
        raise UsageError(reason)
