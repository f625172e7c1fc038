"""A command's requests may be repeated and reordered, and several commands may be open."""

from nokv.proto.ids import WorkerId
from nokv.proto.placement.compaction import COMMANDS_MAX, CompactionStage, CompactRequest
from nokv.workers.compaction.commands import CompactionCommands


def test_a_repeated_request_returns_the_result_and_begins_nothing() -> None:
    commands = CompactionCommands(WorkerId(0))
    commands.receive(CompactRequest(7))
    commands.update({7}, CompactionStage.COPYING, 900)
    commands.update({7}, CompactionStage.DONE, 100)
    report = commands.receive(CompactRequest(7))
    assert (report.stage, report.before_bytes, report.after_bytes) == (CompactionStage.DONE, 900, 100)
    assert not commands.open


def test_a_cancelled_command_stays_cancelled_and_others_continue() -> None:
    commands = CompactionCommands(WorkerId(0))
    commands.receive(CompactRequest(1))
    commands.receive(CompactRequest(2, cancel=True))
    assert commands.receive(CompactRequest(2)).stage is CompactionStage.FAILED
    assert commands.open == {1}


def test_the_number_of_commands_is_limited() -> None:
    commands = CompactionCommands(WorkerId(0))
    for id in range(2 * COMMANDS_MAX):
        commands.receive(CompactRequest(id))
    assert len(commands.open) == COMMANDS_MAX
