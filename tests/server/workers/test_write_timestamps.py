"""A leader commits a stamped write above a timestamp that it has requested after the write arrived."""

import msgspec
import pytest

from nokv.config import LimitsSection, NodeConfig
from nokv.proto import errors, kv
from nokv.proto.control import CONFIRMATION_TERM, PeerTsoGrant, PeerTsoRequest
from nokv.proto.fixed_texts import OVERTAKEN
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import LATEST, TS_STEP, RegionId, StoreId, Ts, ts_of
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.replication import command
from nokv.proto.replication.link import TO_ROUTER
from nokv.workers.timestamps.oracle_requests import REPEAT_MS
from nokv.workers.timestamps.write_timestamps import FORGET_MS, HOLD_MS, NO_TERM, SILENCE_MS, SILENT
from tests.server.workers.cluster import Cluster, Store, region

Token = tuple[bytes, int]


class Scene:
    """A cluster whose oracle answers only when the test says so. Store 1 leads all regions."""

    def __init__(self, cluster: Cluster | None = None) -> None:
        self.cluster = cluster or Cluster()
        assert all(self.cluster.leader(one.id) == 1 for one in self.cluster.regions)
        self.block = iter([self.cluster.timestamp() for _ in range(100)])
        self.requests: list[PeerTsoRequest] = []
        self.cluster.oracle_answers = False
        self.cluster.on_manifest_frame = self._note

    def _note(self, _store: Store, frame: Frame) -> None:
        if frame.kind == Kind.PEER_TSO:
            request = msgspec.msgpack.decode(frame.body, type=PeerTsoRequest)
            self.requests += [request] if request.term == NO_TERM else []

    def send(self, key: bytes = b"k", *, region_id: int = 1, start_ts: int = 0, deadline_ms: int = 5000) -> Token:
        request = kv.AtomicRequest(FIRST_EPOCH, kv.AtomicOp.ADD, key, b"1", Ts(start_ts) or next(self.block))
        return self.cluster.send(1, Kind.KV_ATOMIC_PREFETCHED, request, region_id=region_id, deadline_ms=deadline_ms)

    def add(self, key: bytes = b"k", *, start_ts: int = 0, deadline_ms: int = 5000) -> Token:
        """Send a write, and let it arrive."""
        token = self.send(key, start_ts=start_ts, deadline_ms=deadline_ms)
        self.cluster.run(1)
        return token

    def grant(self, request: PeerTsoRequest | None = None, *, count: int = 0) -> Ts:
        """Answer a request, by default the last one."""
        request, ts = request or self.requests[-1], self.cluster.timestamp()
        grant = PeerTsoGrant(ts, request.term, request.version, count or request.count)
        frame = encode(Kind.PEER_TSO_GRANT, 0, request.region_id, encode_body(grant))
        self.cluster.stores[StoreId(1)].inbox.append((b"P", frame))
        self.cluster.run(1)
        return ts

    def reply(self, token: Token) -> kv.AtomicReply:
        answer = self.cluster.answer(token)
        assert not answer.refused, answer.detail
        return msgspec.msgpack.decode(answer.frame.body, type=kv.AtomicReply)

    def waits(self, token: Token) -> bool:
        self.cluster.run(30)
        return token not in self.cluster.answers


def test_a_write_commits_just_above_the_granted_timestamp_and_is_logged_with_its_plain_kind() -> None:
    scene = Scene()
    write = scene.add()
    assert scene.waits(write)

    ts = scene.grant()

    assert scene.reply(write).commit_ts == ts + 1
    log = scene.cluster.core(1).host.replicas[RegionId(1)].log
    (entry,) = log.entries(log.last_index(), log.last_index() + 1, 1 << 20)
    assert [frame.kind for _ts, frame in command.commands_of(entry.data)] == [Kind.KV_ATOMIC]


def test_a_grant_is_not_used_for_a_write_that_arrived_after_its_request() -> None:
    scene = Scene()
    early, late = scene.add(b"a"), scene.add(b"b")
    first = scene.requests[0]

    scene.grant(first)
    scene.reply(early)
    scene.grant(first)  # a duplicate

    assert scene.waits(late)
    assert scene.grant() + 1 == scene.reply(late).commit_ts


def test_the_regions_of_a_worker_share_one_request() -> None:
    scene = Scene(Cluster(region(1, b"", b"m"), region(2, b"m", b"")))
    writes = [scene.send(b"a"), scene.send(b"b"), scene.send(b"x", region_id=2)]
    scene.cluster.run(1)

    ts = scene.grant()

    assert [scene.reply(write).commit_ts for write in writes] == [ts + 1 + at * TS_STEP for at in range(3)]
    assert [request.count for request in scene.requests] == [3]


def test_writes_that_arrive_during_a_request_share_the_next_one_which_does_not_wait_for_the_entry() -> None:
    scene = Scene()
    first, *_others = (scene.add() for _ in range(4))

    scene.grant()

    assert [request.count for request in scene.requests] == [1, 3]
    assert first not in scene.cluster.answers


def three_regions(sync_delay_ms: int) -> Scene:
    """A scene in which regions 1 and 2 have just got timestamps, and their entries wait for the disk."""
    scene = Scene(Cluster(region(1, b"", b"m"), region(2, b"m", b"t"), region(3, b"t", b"")))
    scene.cluster.sync_delay_ms = sync_delay_ms
    scene.send(b"a")
    scene.send(b"n", region_id=2)
    scene.cluster.run(1)
    scene.grant()
    return scene


def test_the_writes_of_all_regions_wait_for_the_entries_of_a_shared_request() -> None:
    scene = three_regions(sync_delay_ms=HOLD_MS // 4)

    for key, region_id in ((b"x", 3), (b"a", 1), (b"n", 2)):
        scene.send(key, region_id=region_id)
        scene.cluster.run(1)
    scene.cluster.run(HOLD_MS // 2)

    assert [request.count for request in scene.requests] == [2, 3]


def test_slow_entries_delay_the_writes_of_other_regions_only_briefly() -> None:
    scene = three_regions(sync_delay_ms=20 * HOLD_MS)

    scene.send(b"x", region_id=3)
    scene.cluster.run(1)
    assert scene.cluster.core(1).host.due_ms <= scene.cluster.now_ms + HOLD_MS
    scene.cluster.run(HOLD_MS)
    assert [request.count for request in scene.requests] == [2, 1]


def test_more_writes_of_one_key_than_fit_between_two_timestamps_commit_together() -> None:
    scene = Scene()
    writes = [scene.send() for _ in range(3 * TS_STEP)]
    scene.cluster.run(1)

    scene.grant()

    assert [scene.reply(write).current for write in writes] == [b"%d" % at for at in range(1, len(writes) + 1)]


def test_writes_share_the_last_timestamp_of_a_short_grant_and_stay_below_the_next_one() -> None:
    scene = Scene()
    writes = [scene.send() for _ in range(TS_STEP)]
    scene.cluster.run(1)

    ts = scene.grant(count=1)

    assert [scene.reply(write).commit_ts for write in writes[:-1]] == list(range(ts + 1, ts + TS_STEP))
    assert isinstance(scene.cluster.answer(writes[-1]).detail, errors.WriteConflict)


def test_a_repeated_write_gets_the_first_reply() -> None:
    scene = Scene()
    start_ts, replies = next(scene.block), []
    for own in (0, start_ts, 0, start_ts):
        write = scene.add(start_ts=own)
        scene.grant()
        replies.append(scene.reply(write))

    assert replies[3] == replies[1]
    assert scene.cluster.value(scene.cluster.answer(scene.cluster.get(1, b"k"))) == b"3"


def test_a_snapshot_read_does_not_wait_for_the_write_and_stays_valid() -> None:
    scene = Scene()
    write = scene.add()
    read_ts = ts_of(scene.cluster.oracle_ms + 1000)  # above the grant that is still on its way
    seen = encode(Kind.PEER_TSO_GRANT, 0, 0, encode_body(PeerTsoGrant(read_ts, CONFIRMATION_TERM)))
    scene.cluster.stores[StoreId(1)].inbox.append((TO_ROUTER, seen))

    assert scene.cluster.value(scene.cluster.answer(scene.cluster.get(1, b"k", ts=read_ts))) is None

    assert scene.grant() < read_ts < scene.reply(write).commit_ts


def test_a_start_timestamp_from_another_history_is_refused() -> None:
    scene = Scene()
    write = scene.add(start_ts=ts_of(scene.cluster.oracle_ms + 1000))

    scene.grant()

    assert scene.cluster.answer(write).detail == kv.UNISSUED_START_TS


def test_a_lost_request_is_repeated() -> None:
    scene = Scene()
    write = scene.add()

    scene.cluster.until(lambda: len(scene.requests) > 1)

    assert scene.grant() + 1 == scene.reply(write).commit_ts


def test_writes_are_refused_while_the_oracle_is_silent() -> None:
    scene = Scene()
    for write in (scene.add(), scene.add()):
        assert scene.cluster.answer(write, within_ms=SILENCE_MS + 100).detail == SILENT
    scene.cluster.run(1000)
    assert scene.cluster.answer(scene.add(), within_ms=1).detail == SILENT

    scene.grant()

    write = scene.add()
    assert scene.grant() + 1 == scene.reply(write).commit_ts


def test_the_first_write_after_an_outage_of_the_oracle_is_accepted() -> None:
    scene = Scene()
    assert scene.cluster.answer(scene.add()).detail == SILENT

    scene.cluster.oracle_answers = True
    scene.cluster.run(3 * REPEAT_MS)

    scene.reply(scene.add())


def test_an_idle_worker_stops_asking_a_silent_oracle_and_begins_anew_with_the_next_write() -> None:
    scene = Scene()
    assert scene.cluster.answer(scene.add()).detail == SILENT
    scene.cluster.run(FORGET_MS)
    forgotten = scene.requests[-1]
    scene.requests.clear()
    scene.cluster.run(3 * REPEAT_MS)
    assert not scene.requests

    write = scene.add()
    scene.grant(forgotten)

    assert scene.waits(write)
    assert scene.grant() + 1 == scene.reply(write).commit_ts


def test_a_write_whose_timestamp_arrives_after_its_deadline_is_not_committed() -> None:
    scene = Scene()
    late, timely = scene.send(deadline_ms=2), scene.send()
    scene.cluster.run(4)

    scene.grant()

    assert isinstance(scene.cluster.answer(late).detail, errors.DeadlineExceeded)
    assert scene.reply(timely).current == b"1"


def waiting_add(scene: Scene, gathered: bool) -> Token:
    """A stamped write of b"k" that is not proposed. `gathered`: it has its timestamp, and waits for an entry."""
    write = scene.add()
    if gathered:
        scene.cluster.sync_delay_ms = 10
        scene.cluster.send(1, *plain_write("put", b"other", next(scene.block)))
        scene.cluster.run(1)
        scene.grant()
    return write


def plain_write(name: str, key: bytes, ts: Ts) -> tuple[Kind, kv.KvRequest]:
    mutations = (kv.Mutation(kv.MutationOp.PUT, key, b"later"),)
    if name == "delete_range":
        return Kind.KV_DELETE_RANGE, kv.DeleteRangeRequest(FIRST_EPOCH, key, key + b"\0", ts, 100)
    if name == "prewrite":
        return Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, mutations, key, ts, 3000)
    return Kind.KV_ONE_PHASE, kv.OnePhaseRequest(FIRST_EPOCH, mutations, ts, name == "put")


@pytest.mark.parametrize("gathered", [False, True])
def test_a_plain_put_follows_the_stamped_write_of_its_connection_and_key(gathered: bool) -> None:
    scene = Scene()
    ts = scene.cluster.timestamp()
    earlier = waiting_add(scene, gathered)

    later = scene.cluster.send(1, *plain_write("put", b"k", ts))
    scene.cluster.oracle_answers = True

    assert not scene.cluster.answer(later).refused
    assert scene.reply(earlier).current == b"1"
    assert scene.cluster.value(scene.cluster.answer(scene.cluster.get(1, b"k"))) == b"later"


@pytest.mark.parametrize("gathered", [False, True])
@pytest.mark.parametrize("name", ["transaction", "prewrite", "delete_range"])
def test_a_write_at_a_fixed_timestamp_refuses_the_stamped_write_of_its_connection(name: str, gathered: bool) -> None:
    scene = Scene()
    ts = scene.cluster.timestamp()
    earlier = waiting_add(scene, gathered)

    later = scene.cluster.send(1, *plain_write(name, b"k", ts))

    assert not scene.cluster.answer(later).refused
    assert scene.cluster.answer(earlier).detail == errors.ServerIsBusy(OVERTAKEN)
    assert not len(scene.cluster.core(1).host.replicas[RegionId(1)].proposals)


@pytest.mark.parametrize("name", ["put", "transaction", "delete_range"])
def test_writes_of_other_keys_and_reads_pass_a_stamped_write(name: str) -> None:
    scene = Scene()
    earlier = scene.add()

    assert not scene.cluster.answer(scene.cluster.send(1, *plain_write(name, b"j", scene.cluster.timestamp()))).refused
    assert scene.cluster.value(scene.cluster.answer(scene.cluster.get(1, b"k"))) is None

    scene.grant()
    assert scene.reply(earlier).current == b"1"


def test_waiting_writes_count_towards_the_limit_and_end_at_their_deadline() -> None:
    scene = Scene(Cluster(config=NodeConfig(limits=LimitsSection(proposals_max=2))))
    asked, unasked, surplus = (scene.add(deadline_ms=50) for _ in range(3))

    assert scene.cluster.answer(surplus).detail == errors.ServerIsBusy("proposals_max")
    for write in (asked, unasked):
        assert isinstance(scene.cluster.answer(write).detail, errors.DeadlineExceeded)


@pytest.mark.parametrize("granted", [False, True])
def test_a_leader_that_has_resigned_redirects_its_waiting_writes(granted: bool) -> None:
    scene = Scene()
    writes = [scene.add(), scene.add()]
    replica = scene.cluster.core(1).host.replicas[RegionId(1)]

    assert replica.transfer_leader(StoreId(2)) is None
    scene.cluster.until(lambda: not replica.leads)
    if granted:
        scene.grant()

    assert all(isinstance(scene.cluster.answer(write).detail, errors.NotLeader) for write in writes)


# ---- lookups --------------------------------------------------------------------------------------------------------


def look_up(scene: Scene, ts: int) -> Token:
    token = scene.cluster.send(1, Kind.KV_LOOKUP, kv.LookupRequest(FIRST_EPOCH, (b"k",), Ts(ts)))
    scene.cluster.run(1)
    return token


def found(scene: Scene, token: Token) -> kv.LookupReply:
    answer = scene.cluster.answer(token)
    assert not answer.refused, answer.detail
    return msgspec.msgpack.decode(answer.frame.body, type=kv.LookupReply)


def test_the_leader_takes_the_timestamp_of_a_first_read() -> None:
    scene = Scene()
    token = look_up(scene, 0)
    assert scene.waits(token)
    assert scene.grant() == found(scene, token).ts


def test_a_lookup_needs_no_timestamp_unless_a_write_has_arrived() -> None:
    scene = Scene()
    scene.cluster.answer(scene.cluster.get(1, b"k"))  # the leader gets a lease
    assert (found(scene, look_up(scene, LATEST)).ts, scene.requests) == (LATEST, [])
    scene.add()
    token = look_up(scene, LATEST)
    scene.grant()
    scene.grant()
    assert found(scene, token).values == {b"k": b"1"}


def test_a_write_with_an_old_timestamp_commits_after_a_lookup_without_one() -> None:
    scene = Scene()
    scene.cluster.answer(scene.cluster.get(1, b"k"))  # the leader gets a lease
    start_ts = scene.cluster.timestamp()
    assert found(scene, look_up(scene, LATEST)).values == {b"k": None}
    token = scene.cluster.send(1, Kind.KV_ATOMIC, kv.AtomicRequest(FIRST_EPOCH, kv.AtomicOp.ADD, b"k", b"1", start_ts))
    assert scene.waits(token)
    assert scene.grant() < scene.reply(token).commit_ts
