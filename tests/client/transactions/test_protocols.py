"""Which protocol a write takes."""

import pytest

from nokv.client.limits import Limits
from nokv.client.routing.silent_oracle import LeaderTimestamps
from nokv.client.transactions.protocols import CommitProtocol, choose_protocol
from nokv.client.transactions.write import Declined
from nokv.commits.attempt import ONE_PHASE_KEYS_MAX, CommitAttempt
from nokv.proto.errors import ServerIsBusy
from nokv.proto.fixed_texts import ORACLE_IS_SILENT
from nokv.proto.ids import RegionId, Ts
from nokv.proto.kv import Condition, Mutation, MutationOp
from nokv.proto.region import FIRST_EPOCH, Region

REGION = Region(RegionId(1), b"", b"m", FIRST_EPOCH, ())
WITHOUT_COORDINATOR = Limits(lacks_coordinator=1)
MANY_KEYS = [b"a%d" % number for number in range(ONE_PHASE_KEYS_MAX + 1)]


def put(*keys: bytes, **fields) -> CommitAttempt:
    return CommitAttempt([Mutation(MutationOp.PUT, key, b"v") for key in keys], **fields)


def insert(*keys: bytes, **fields) -> CommitAttempt:
    return put(*keys, conditions=[Condition(key) for key in keys], **fields)


def answering_oracle() -> LeaderTimestamps:
    return LeaderTimestamps(lambda: 0.0)


def silent_oracle() -> LeaderTimestamps:
    timestamps = answering_oracle()
    timestamps.learn(ServerIsBusy(ORACLE_IS_SILENT))
    return timestamps


@pytest.mark.parametrize(
    ("write", "protocol"),
    [
        (put(b"a", b"b"), CommitProtocol.ONE_REQUEST),
        (put(*MANY_KEYS), CommitProtocol.ONE_REQUEST),
        (put(*MANY_KEYS, snapshot_ts=Ts(16)), CommitProtocol.TWO_PHASES),
        (put(b"a", b"z"), CommitProtocol.LOCKS),
        (insert(b"a", b"b"), CommitProtocol.ONE_REQUEST),
        (insert(b"a", leased=[Condition(b"z")]), CommitProtocol.ONE_REQUEST),
        (insert(b"a", b"z"), CommitProtocol.LOCKS),
        (insert(b"a", b"z", snapshot_ts=Ts(16)), CommitProtocol.LOCKS),
        (insert(b"a", stamp_ts=Ts(16)), CommitProtocol.LOCKS),
    ],
)
def test_a_write_takes_the_cheapest_protocol_that_can_commit_it(write: CommitAttempt, protocol: CommitProtocol) -> None:
    assert choose_protocol(write, REGION, WITHOUT_COORDINATOR, answering_oracle()) is protocol


@pytest.mark.parametrize(
    ("write", "timestamps", "protocol"),
    [
        (put(b"a", b"b"), answering_oracle, CommitProtocol.ONE_REQUEST),
        (put(b"z", *MANY_KEYS[:63]), answering_oracle, CommitProtocol.COORDINATED),
        (insert(b"a", b"z", snapshot_ts=Ts(16)), answering_oracle, CommitProtocol.COORDINATED),
        (put(b"z", *MANY_KEYS[:64]), answering_oracle, CommitProtocol.LOCKS),
        (put(b"a", b"z"), silent_oracle, CommitProtocol.LOCKS),
    ],
)
def test_a_leader_coordinates_a_small_write_over_several_regions(write, timestamps, protocol) -> None:
    assert choose_protocol(write, REGION, Limits(), timestamps()) is protocol


def test_with_a_silent_oracle_the_client_reads_the_conditions_but_commits_a_put_in_one_request() -> None:
    nodes = silent_oracle()

    assert choose_protocol(insert(b"a"), REGION, WITHOUT_COORDINATOR, nodes) is CommitProtocol.LOCKS
    assert choose_protocol(put(b"a"), REGION, WITHOUT_COORDINATOR, nodes) is CommitProtocol.ONE_REQUEST


def test_a_write_whose_leader_has_no_lease_takes_two_phases() -> None:
    write = insert(b"a", leased=[Condition(b"z")])

    assert (
        choose_protocol(write, REGION, WITHOUT_COORDINATOR, answering_oracle(), Declined.NOT_STAMPED)
        is CommitProtocol.TWO_PHASES
    )


@pytest.mark.parametrize("declined", Declined)
def test_a_declined_commit_in_one_request_is_not_chosen_again(declined: Declined) -> None:
    assert (
        choose_protocol(put(b"a"), REGION, WITHOUT_COORDINATOR, answering_oracle(), declined)
        is not CommitProtocol.ONE_REQUEST
    )
