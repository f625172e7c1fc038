"""The lines of the log: their names and fields, summaries, and a reader that has stopped."""

import ast
import json
import logging
import os
from collections import Counter
from pathlib import Path

import pytest

import nokv
from nokv.events.journal import EventType, Record
from nokv.events.maintenance import REPLICAS_DIFFER
from nokv.events.writer import BURST_MS, LINES_MAX, EventWriter, log_event, recent_events
from nokv.runtime.process import ConsoleHandler, JsonLines, TextLines
from ops.docs.reference import EVENT_MODULES, events_of

ELECTED = EventType("elected", "info", "region {region}: {cause}", kind="election", details=("user",))
PACKAGES = ("workers", "manifest", "router", "node", "gateway", "status", "storage", "runtime")
log = logging.getLogger("nokv.test")


def elections(regions, cause):
    return [Record(ELECTED, {"region": region, "cause": cause, "user": ""}) for region in regions]


def test_events_have_unique_names_and_no_field_of_the_line_itself():
    events = [event for module in EVENT_MODULES for event in events_of(module)]

    assert [name for name, count in Counter(event.name for event in events).items() if count > 1] == []
    for event in events:
        assert not {"ts", "level", "process", "logger", "message", "event", "error"} & set(event.fields), event.name


@pytest.mark.slow
def test_a_node_logs_only_declared_events_and_passes_all_their_fields():
    declared = {name: event for module in EVENT_MODULES for name, event in vars(module).items()}
    paths = [path for package in PACKAGES for path in Path(nokv.__file__).with_name(package).rglob("*.py")]
    calls = [(path, node) for path in paths for node in ast.walk(ast.parse(path.read_text())) if type(node) is ast.Call]

    for path, call in calls:
        function = ast.unparse(call.func)
        assert not function.endswith(("log.info", "log.warning", "log.error", "log.critical")), path
        passed = {keyword.arg for keyword in call.keywords}
        if function.endswith(("log_event", "journal.add", "self._log")) and None not in passed:
            event = declared.get(ast.unparse(call.args[-1]).rpartition(".")[2])
            assert not isinstance(event, EventType) or passed >= set(event.fields), (path, call.lineno)


@pytest.mark.parametrize("text", ["a\nb", "a\r\x1b[2J", "a\u2028b\x85", '"} {0} %s', "\udcff"])
def test_the_text_of_a_user_stays_on_one_line(caplog, text):
    caplog.set_level("INFO")

    log_event(log, ELECTED, region=7, cause=text, user=text)

    (record,) = caplog.records
    line = JsonLines("worker 0").format(record)
    assert line.isprintable() and TextLines().format(record).isprintable()
    assert json.loads(line).items() >= {"event": "elected", "region": 7, "cause": text, "user": text}.items()


def test_many_regions_get_some_lines_and_a_summary_but_another_cause_gets_its_line(caplog):
    caplog.set_level("INFO")
    writer = EventWriter(log)

    writer.write([*elections(range(1000), "silent"), *elections([5], "transferred")], 0)
    writer.summarize(BURST_MS - 1)
    assert len(caplog.records) == LINES_MAX + 1
    writer.summarize(BURST_MS)
    writer.write(elections([3], "silent"), BURST_MS)
    writer.summarize(2 * BURST_MS)
    writer.summarize(3 * BURST_MS)
    writer.write(elections([9], "silent"), 3 * BURST_MS)

    transferred, summary, continued, later = caplog.records[LINES_MAX:]
    assert continued.values["regions"] == [3]
    assert (transferred.message, later.message) == ("region 5: transferred", "region 9: silent")
    assert summary.values == {"count": 992, "of": "elected", "cause": "silent", "regions": list(range(8, 1000))}


def test_the_status_page_gets_an_event_below_the_level_of_the_log(caplog):
    caplog.set_level("ERROR")

    log_event(log, ELECTED, region=7, cause="quiet", user="alice")

    assert not caplog.records
    assert recent_events()[-1][1:] == ("info", "election", "region 7: quiet")


def test_a_process_drops_and_counts_the_lines_that_its_supervisor_does_not_read():
    reader, writer = os.pipe()
    with open(reader, "rb", buffering=0) as stream, open(writer, "wb"):
        handler = ConsoleHandler(writer)
        handler.setFormatter(JsonLines("worker 0"))
        record = logging.LogRecord("nokv", logging.INFO, "", 0, "x" * 1000, None, None)

        for _ in range(2000):
            handler.emit(record)
        written = stream.read(4 << 20).splitlines()
        handler.emit(record)
        notice, _line = map(json.loads, stream.read(4 << 20).splitlines())

    assert (notice["event"], notice["count"]) == ("lines_dropped", 2000 - len(written))


def test_errors_are_never_left_to_a_summary(caplog):
    writer = EventWriter(log)

    writer.write([Record(REPLICAS_DIFFER, {"region": region}) for region in range(2 * LINES_MAX)], 0)

    assert [record.levelname for record in caplog.records] == ["ERROR"] * 2 * LINES_MAX
