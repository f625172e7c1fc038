"""The texts that released clients compare. Never edit an entry: see nokv.proto.fixed_texts."""

from nokv.proto import fixed_texts
from nokv.proto.access import RIGHTS_UNKNOWN
from nokv.proto.errors import ServerIsBusy

RELEASED = {
    "ORACLE_IS_SILENT": "the region's leader gets no timestamp from the oracle",
    "NO_LEASE": "the region's leader has no lease that shows the expected value",
    "HANDED_BACK": "the coordinator has met an obstacle, and leaves the commit to the client",
    "OVERTAKEN": "a later request of the same connection writes one of the keys",
    "RESERVED": "an older transaction has reserved the key",
    "THROTTLED": "throttled: ",
    "UNKNOWN_RIGHTS": "this node does not know the current access rights yet",
    "PERMISSION": "permission denied",
    "QUOTA": "quota exceeded",
    "DIFFERENT_WORKERS": "workers",
    "START_TS": "start_ts",
    "CHAOS": "chaos",
    "REFRESH_LIMIT": "refresh_visited_max",
    "APPEND_LIMIT": "append_bytes_max",
    "RECOVER_REMEDY": "stop the other nodes, and run nokv-node recover --data-dir DIR",
}


def test_each_fixed_text_has_its_released_bytes() -> None:
    assert {name: text for name, text in vars(fixed_texts).items() if name.isupper()} == RELEASED


def test_the_refusal_for_unknown_rights_is_compared_as_a_whole() -> None:
    assert ServerIsBusy(RELEASED["UNKNOWN_RIGHTS"], 100) == RIGHTS_UNKNOWN
