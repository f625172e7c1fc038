"""The start of a router, its allowed keys, and the connections and requests that it refuses.

The field `repeats` says how many equal refusals were not logged. It is empty if there were none.
"""

from typing import Final

from nokv.events.journal import EventType

LISTENING: Final = EventType(
    "router_listening", "info", "clients at {client_address}, peers at {peer_address}, {encryption}"
)
START_FAILED: Final = EventType("router_start_failed", "critical", "{cause}")
NO_STATUS_FILE: Final = EventType(
    "router_status_file_failed",
    "warning",
    "cannot write the status file, so status commands lack the router's statistics: {cause}",
)
LINK_CLOSED: Final = EventType("process_link_closed", "warning", "link with {other_process} closed: {cause}")

KEYS_READ: Final = EventType("allowed_keys_read", "info", "allowed keys: {clients} clients, {peers} peers")
KEYS_UNREADABLE: Final = EventType("allowed_keys_unreadable", "error", "allowed keys not changed: {cause}")
KEY_INVALID: Final = EventType("allowed_key_invalid", "error", "allowed keys: {cause}")
NODE_KEYS_INVALID: Final = EventType(
    "node_keys_invalid", "error", "ignored {count} invalid CURVE keys from the manifest"
)
ACCESS_WITHOUT_KEYS: Final = EventType(
    "access_without_keys",
    "error",
    "access control is enabled, but this node has no CURVE keys: it refuses all requests for keys",
    logger="nokv.access",
)

SENDER_REFUSED: Final = EventType("sender_refused", "warning", "{plane}: refused {source}: {cause}{repeats}")
HANDSHAKE_FAILED: Final = EventType("router_handshake_failed", "info", SENDER_REFUSED.text)
REQUEST_REFUSED: Final = EventType(
    "request_refused", "warning", "refused {request}: {cause}{repeats}", logger="nokv.access"
)
