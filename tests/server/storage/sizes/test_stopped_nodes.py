"""The tools that change the files of a stopped node keep the summaries for watches, and no search misses a change."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from nokv.config import NodeConfig, NodeSection
from nokv.manifest.moves import rehoming_main
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, MutationOp, OnePhaseRequest
from nokv.recovery.directory import read_node, survey_node, write_node
from nokv.recovery.plan import make_plan
from nokv.recovery.rewrite import begin_rewrite, check_plan, rewrite
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.sizes import buckets, size_map
from nokv.storage.sizes.buckets import buckets_of, lacks_summary
from nokv.storage.sizes.size_map import Budget, SizeMap
from tests.cli.backup.stopped_directories import KEYS, Nodes
from tests.server.recovery import stores
from tests.server.storage.sizes.true_changes import missed_by_summaries

PLENTY = 1 << 40

pytestmark = [pytest.mark.pure_python, pytest.mark.slow]


def engines_of(node: Path) -> Iterator[Engine]:
    for worker in sorted(node.glob("worker-*")):
        with closing(LmdbEngine(worker / "lmdb")) as engine:
            yield engine


def commits_of(node: Path) -> int:
    return sum(len(list(engine.scan(ColumnFamily.WRITE, b"", b""))) for engine in engines_of(node))


def write(nodes: Nodes, random: Random, entries: int) -> None:
    """Log random writes, and a value with a TTL in each region."""
    nodes.write_randomly(random, entries)
    for region in nodes.regions:
        mutation = Mutation(MutationOp.PUT, random.choice(list(filter(region.covers, KEYS))), b"v", 3_600_000)
        ts = nodes.next_ts()
        nodes.log(region, stores.entry(region, Kind.KV_ONE_PHASE, OnePhaseRequest(region.epoch, (mutation,), ts), ts))


def assert_exact_summaries(node: Path) -> None:
    """Check the stored summaries. Unknown summaries would miss nothing, so some must be known."""
    known = 0
    for engine in engines_of(node):
        assert not missed_by_summaries(engine)
        known += sum(bucket.records for bucket in buckets_of(engine).items if not lacks_summary(bucket))
    assert known > commits_of(node) // 2


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A node with two workers, whose tiny buckets have summaries. Its logs have further writes, and a transaction with
    a committed primary."""
    monkeypatch.setattr(buckets, "BUCKET_RECORDS_MAX", 16)
    monkeypatch.setattr(buckets, "PAGE_BUCKETS", 2)
    monkeypatch.setattr(size_map, "BUCKET_RECORDS_MAX", 16)
    monkeypatch.setattr(size_map, "SCAN_COST_MAX", 5)
    monkeypatch.setattr(size_map, "JOINED_COST_MAX", 8)

    random = Random(1)
    with Nodes(tmp_path) as nodes:
        write(nodes, random, 20)
        nodes.checkpoint()
        write(nodes, random, 2)
        nodes.leave_locks(b"a", b"z", commit_primary=True)

    for engine in engines_of(nodes.paths[0]):
        sizes = SizeMap(engine)
        sizes.maintain(b"", b"", Budget(PLENTY))
        sizes.summarise(Budget(PLENTY))
        engine.checkpoint()
    return nodes.paths[0]


@pytest.mark.parametrize("counts", [(1, 3), (3, 1)])
def test_summaries_cover_the_commits_that_move_to_another_worker(node: Path, counts: tuple[int, ...]) -> None:
    commits = commits_of(node)

    for workers in counts:
        progress = rehoming_main.run(NodeConfig(node=NodeSection(data_dir=str(node), store_id=1, workers=workers)))

        assert progress.moved
        assert commits_of(node) == commits
        assert_exact_summaries(node)


def test_summaries_cover_the_commits_that_a_recovery_replays_and_resolves(node: Path) -> None:
    commits = commits_of(node)
    with read_node(node) as stopped:
        plan = make_plan([survey_node(stopped)], above=Ts(0), secret=b"secret")

    with write_node(node) as stopped:
        begin_rewrite(stopped.store, check_plan(stopped.store, plan, stopped.start))
        rewrite(stopped.store, plan)

    assert plan.transactions
    assert commits_of(node) > commits
    assert_exact_summaries(node)
