"""The phase of a checkpoint decides whether the engine may be used."""

import pytest

from nokv.workers.base.checkpoint import Checkpoint, CheckpointEvent, Phase


def after(*steps: CheckpointEvent) -> Checkpoint:
    checkpoint = Checkpoint()
    for progress in steps:
        checkpoint.advance(progress)
    return checkpoint


def test_the_engine_is_usable_during_the_sync_until_the_next_transaction_is_full() -> None:
    checkpoint = after(CheckpointEvent.BEGUN)
    assert checkpoint.blocks_engine

    checkpoint.advance(CheckpointEvent.WRITTEN)
    assert checkpoint.is_running and not checkpoint.blocks_engine

    checkpoint.set_full(full=True)
    assert checkpoint.blocks_engine


def test_space_is_lacking_until_a_repeated_checkpoint_is_written() -> None:
    checkpoint = after(CheckpointEvent.BEGUN)
    checkpoint.set_full(full=True)

    checkpoint.advance(CheckpointEvent.DISK_FULL)
    assert checkpoint.is_stuck and not checkpoint.blocks_engine
    checkpoint.advance(CheckpointEvent.BEGUN)
    assert checkpoint.is_stuck and checkpoint.blocks_engine
    checkpoint.advance(CheckpointEvent.DURABLE)

    assert checkpoint.phase is Phase.IDLE and not checkpoint.transaction_full


def test_a_checkpoint_releases_only_the_work_that_has_waited_since_before_its_beginning() -> None:
    checkpoint = Checkpoint()
    released: list[str] = []
    checkpoint.when_durable(lambda: released.append("before"))
    checkpoint.advance(CheckpointEvent.BEGUN)
    checkpoint.advance(CheckpointEvent.WRITTEN)
    checkpoint.when_durable(lambda: released.append("during"))
    assert not released

    checkpoint.advance(CheckpointEvent.DURABLE)
    assert released == ["before"]

    checkpoint.advance(CheckpointEvent.BEGUN)
    checkpoint.advance(CheckpointEvent.DURABLE)
    assert released == ["before", "during"]


def test_work_keeps_its_order_and_its_request_if_a_checkpoint_fails() -> None:
    checkpoint = Checkpoint()
    released: list[str] = []
    checkpoint.when_durable(lambda: released.append("first"))
    checkpoint.request()
    checkpoint.advance(CheckpointEvent.BEGUN)
    checkpoint.when_durable(lambda: released.append("second"))

    checkpoint.advance(CheckpointEvent.DISK_FULL)
    assert checkpoint.is_wanted and not released

    checkpoint.advance(CheckpointEvent.BEGUN)
    checkpoint.advance(CheckpointEvent.DURABLE)
    assert released == ["first", "second"]


@pytest.mark.parametrize("progress", [CheckpointEvent.BEGUN, CheckpointEvent.DISK_FULL])
def test_a_written_checkpoint_can_only_become_durable(progress: CheckpointEvent) -> None:
    with pytest.raises(AssertionError, match="SYNCING"):
        after(CheckpointEvent.BEGUN, CheckpointEvent.WRITTEN, progress)
