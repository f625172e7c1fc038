"""Slow requests and watches, the status page and the Redis gateway."""

from typing import Final

from nokv.events.journal import EventType

TOKENS_UNCHANGED: Final = EventType("tokens_unchanged", "error", "tokens not changed: {cause}")
STATUS_PAGE_WAITS: Final = EventType(
    "status_page_waits", "warning", "no status page yet, {address} cannot be bound: {cause}"
)
STATUS_PAGE_LISTENING: Final = EventType("status_page_listening", "info", "status page at http://{address}/")
GATEWAY_PATTERN_TOO_WIDE: Final = EventType(
    "gateway_pattern_too_wide", "warning", "{setting} matches an empty name, so it may let all keys use the reserve"
)
GATEWAY_WAITS: Final = EventType("gateway_waits", "warning", "waiting for the cluster: {cause}")
GATEWAY_HOST_DOUBTFUL: Final = EventType(
    "gateway_host_doubtful", "warning", "{setting} has the host {host!r}: separate addresses with commas"
)
GATEWAY_FAILED: Final = EventType("gateway_failed", "critical", "{cause}")
GATEWAY_LISTENING: Final = EventType("gateway_listening", "info", "redis protocol on {address}")
GATEWAY_STATUS_FILE_FAILED: Final = EventType("gateway_status_file_failed", "warning", "no status file: {cause}")
GATEWAY_MESSAGE_INVALID: Final = EventType(
    "gateway_message_invalid", "warning", "a record under {prefix!r} is not a message: {cause}"
)
GATEWAY_SUBSCRIBERS_DROPPED: Final = EventType(
    "gateway_subscribers_dropped", "warning", "subscribers are disconnected, because messages cannot be read: {cause}"
)
GATEWAY_SWEEP_FAILED: Final = EventType(
    "gateway_sweep_failed", "warning", "the elements of deleted collections cannot be removed now: {cause}"
)
GATEWAY_USERS_UNREADABLE: Final = EventType(
    "gateway_users_unreadable", "warning", "the users of the cluster cannot be read: {cause}"
)
GATEWAY_USERS_READABLE: Final = EventType(
    "gateway_users_readable", "info", "the users of the cluster can be read again"
)
GATEWAY_AUTH_CHANGED: Final = EventType("gateway_auth_changed", "info", "connections {need} AUTH")
GATEWAY_LACKS_RIGHT: Final = EventType(
    "gateway_lacks_right",
    "warning",
    "other users cannot log in: the gateway's user {user} lacks the permission gateway",
)
GATEWAY_LACKS_PASSWORDS: Final = EventType(
    "gateway_lacks_passwords",
    "warning",
    "Redis clients get NOAUTH, because no user has a password: add a user with `nokv-node access user add` and "
    "`nokv-node access user password`. A gateway on loopback of a cluster without access control can also be opened "
    "with `redis.require_auth = false` or `--no-require-auth`",
)
GATEWAY_LACKS_USER: Final = EventType(
    "gateway_lacks_user",
    "warning",
    "limits of bytes do not apply to a gateway with a node's key: give it a user (redis.key_file)",
)
TLS_UNCHANGED: Final = EventType("tls_unchanged", "error", "TLS continues with the previous files: {cause}")
TLS_CHANGED: Final = EventType("tls_changed", "info", "TLS uses the changed files for new connections")
TLS_CERTIFICATE_INVALID: Final = EventType(
    "tls_certificate_invalid", "warning", "{cause}: handshakes that verify it fail; replace the file"
)

GATEWAY_REFUSAL: Final = EventType("gateway_refusal", "warning", "{cause}", details=("client",))
SLOW_REQUEST: Final = EventType(
    "slow_request",
    "warning",
    "slow {op}: {duration_ms} ms",
    details=("op", "duration_ms", "outcome", "trace", "request_id", "client"),
    delay="duration_ms",
)
WATCH_SEARCHES: Final = EventType(
    "watch_searches",
    "warning",
    "a watch or continuous backup has searched stored keys for {duration_ms} ms, and gets no change until the search "
    "ends; see nokv-node doctor",
    logger="nokv.worker",
)
REFUSALS_COUNTED: Final = EventType("refusals_counted", "warning", "{what}: {count}", kind="refusal")
