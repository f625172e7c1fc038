"""A store remembers the votes that it has given up, until their key ranges have enough voters again."""

from msgspec.structs import replace

from nokv.manifest.former_voters import FormerVoters
from nokv.proto.ids import StoreId
from nokv.proto.region import PeerRole, Region
from nokv.storage.memory_engine import MemoryEngine
from tests.server.control.builders import region

OWN = StoreId(1)


def after_giving_up(engine: MemoryEngine, given_up: Region) -> FormerVoters:
    former = FormerVoters(engine, OWN)
    former.remember([given_up], for_space=True)
    return former


def with_own_role(role: PeerRole) -> Region:
    whole = region(1, stores=(1, 2, 3))
    return replace(whole, peers=(replace(whole.peers[0], role=role), *whole.peers[1:]))


def test_a_restarted_store_wants_both_parts_of_a_region_that_was_split() -> None:
    engine = MemoryEngine()
    after_giving_up(engine, region(1, stores=(1, 2, 3)))
    parts = [region(1, b"", b"m", stores=(2, 3)), region(2, b"m", b"", stores=(2, 3))]

    former = FormerVoters(engine, OWN)

    assert (former.lacking(parts), former.lacked_space) == (parts, True)


def test_a_voter_is_lacking_until_the_change_of_members_is_complete() -> None:
    former = after_giving_up(MemoryEngine(), region(1, stores=(1, 2, 3)))

    assert former.lacking([with_own_role(PeerRole.LEARNER)])
    assert former.lacking([with_own_role(PeerRole.INCOMING_VOTER)])
    assert not former.lacking([with_own_role(PeerRole.VOTER)])


def test_a_record_is_deleted_when_another_store_has_got_the_vote() -> None:
    engine = MemoryEngine()
    former = after_giving_up(engine, region(1, stores=(1, 2, 3)))

    former.forget_restored(former.lacking([region(1, stores=(2, 3, 4))]))

    assert not former
    assert not FormerVoters(engine, OWN)


def test_a_learner_gets_no_record() -> None:
    assert not after_giving_up(MemoryEngine(), with_own_role(PeerRole.LEARNER))
