"""A leader repeats its reply to a claim only for the same request, and while the marks have enough time left."""

import pytest
from msgspec.structs import replace

from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.region import FIRST_EPOCH
from tests.server.workers.cluster import Cluster

CLAIM = kv.Claim(1, (kv.Mark(kv.MutationOp.PUT, b"claim:", b"", b"mine", 1000),), (b"claim:",))


def ask(cluster: Cluster, request: kv.SequenceRequest) -> kv.SequenceReply:
    answer = cluster.answer(cluster.send(cluster.leader(), Kind.KV_SEQUENCE, request))
    return kv.REPLY_DECODERS[Kind.KV_SEQUENCE].decode(answer.frame.body)


@pytest.mark.parametrize(
    ("pause_ms", "prefix", "is_repeated"), [(0, b"job:", True), (500, b"job:", False), (0, b"other:", False)]
)
def test_a_repeated_claim_gets_the_same_item_or_none(pause_ms: int, prefix: bytes, is_repeated: bool) -> None:
    cluster = Cluster()
    ask(cluster, kv.SequenceRequest(FIRST_EPOCH, b"r1", cluster.timestamp(), b"job:", ((b"1", b"a"), (b"2", b"b"))))
    request = kv.SequenceRequest(FIRST_EPOCH, b"r2", cluster.timestamp(), b"job:", claim=CLAIM)
    first = ask(cluster, request)
    cluster.run(pause_ms)

    second = ask(cluster, replace(request, prefix=prefix))

    assert [item.value for item in first.claimed] == [b"a"]
    assert second.claimed == (first.claimed if is_repeated else None)
