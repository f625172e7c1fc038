"""A recovered node of an encrypted cluster, beside a node that has the key of a lost store."""

from unittest.mock import Mock

import pytest

from nokv.node.admin import Address, AdminError, ConnectionFault, StalledHandshakeError
from nokv.node.startup.separate_recovery import LastRecovery, refuse_separate_recovery
from nokv.proto.errors import InvalidArgument, ServerIsBusy
from nokv.proto.fixed_texts import PERMISSION
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.stores import StoreInfo, StoresReply, StoreState, StoreView
from nokv.runtime.process import ProcessRefused

LOST = StoreInfo(StoreId(2), "two:1", "two:2", server_key="key of two")
OWN = Address("one:1", "key of one")
KEY_REFUSED = AdminError("refused", fault=ConnectionFault.KEY_REFUSED)


def check(answer: AdminError, state: StoreState = StoreState.TOMBSTONE, running_at: Address | None = OWN) -> None:
    """`state`: that of the store with the lost store's key, according to this node."""
    admin = Mock()
    admin.request_all.side_effect = lambda requests, *_args, **_options: dict.fromkeys(requests, answer)
    admin.request.return_value = StoresReply((StoreView(LOST, state, -1, 0, 0, "none"),))
    refuse_separate_recovery(LastRecovery(ClusterId(7), (LOST,)), StoreId(1), admin, running_at)


@pytest.mark.parametrize("answer", [KEY_REFUSED, AdminError("denied", InvalidArgument(PERMISSION, "no user"))])
def test_a_lost_store_that_refuses_the_key_stops_the_node(answer: AdminError) -> None:
    with pytest.raises(ProcessRefused, match="recovered with separate plans"):
        check(answer)


def test_a_lost_store_that_stalls_the_handshake_is_asked_again() -> None:
    admin = Mock()
    admin.request_all.side_effect = [{LOST: StalledHandshakeError("no answer")}, {LOST: KEY_REFUSED}, {}]
    admin.request.return_value = StoresReply(())
    with pytest.raises(ProcessRefused, match="recovered with separate plans"):
        refuse_separate_recovery(LastRecovery(ClusterId(7), (LOST,)), StoreId(1), admin, OWN)


def test_a_new_member_with_the_key_of_a_lost_store_does_not_stop_the_node() -> None:
    check(KEY_REFUSED, StoreState.UP)
    check(KEY_REFUSED, running_at=None)


def test_a_node_that_is_busy_or_has_another_key_does_not_stop_the_node() -> None:
    check(AdminError("busy", ServerIsBusy("starting", 50)))
    check(AdminError("another key", fault=ConnectionFault.NO_HANDSHAKE))
