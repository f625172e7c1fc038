"""Settings take the common units in every source, and a value that is probably not meant causes a warning."""

from pathlib import Path

import pytest

from nokv.config import ConfigError, NodeConfig
from nokv.node.settings import load
from nokv.settings.useful_ranges import doubt
from nokv.settings.values import convert, flatten, schema


def test_no_default_is_doubted() -> None:
    assert not [text for path, value in flatten(NodeConfig()).items() if (text := doubt(path, value))]


@pytest.mark.parametrize(
    ("path", "raw", "ending"),
    [
        ("schedule.split_bytes", "512", "means bytes; did you mean 512MiB?"),
        ("gc.lifetime_ms", 60, "means milliseconds; did you mean 60s?"),
        ("limits.command_timeout_ms", "30", "did you mean 30s?"),
        ("schedule.store_gone_s", "30", "did you mean 30min?"),
        ("node.drain_timeout_s", "25000", "did you mean 25000ms?"),
        ("raft.tick_ms", "1m", "is 1min, above the useful range of 10ms to 2s"),
        ("raft.election_ticks", "1000", "to 500"),
        ("schedule.split_keys", "4.000", "is 4, below the useful range of 10000 to 1000000000"),
    ],
)
def test_a_value_outside_the_useful_range_is_named_with_its_likely_spelling(
    path: str, raw: object, ending: str
) -> None:
    assert doubt(path, raw).endswith(ending)


@pytest.mark.parametrize(
    ("path", "raw"),
    [
        ("gc.lifetime_ms", "7d"),
        ("gc.interval_ms", "0"),
        ("node.store_id", "4711"),
        ("raft.snapshot_bytes_per_s", "9M/s"),
    ],
)
def test_a_plausible_value_is_not_doubted(path: str, raw: str) -> None:
    assert not doubt(path, raw)


def test_a_rate_is_no_duration() -> None:
    assert convert("raft.snapshot_bytes_per_s", "100m", int, "test") == 100 << 20
    path = "schedule.split_requests_per_s"
    with pytest.raises(ConfigError):
        convert(path, "10m", schema()[path], "test")


def test_every_source_takes_units_and_warns_about_the_values_in_force(tmp_path: Path) -> None:
    text = '[gc]\nlifetime_ms = "7d"\ninterval_ms = 30\nturn_ms = 1\n[node]\ndata_dir = "~/data"'
    (tmp_path / "nokv.toml").write_text(text)
    environ = {"NOKV_SCHEDULE__SPLIT_BYTES": "512M", "NOKV_GC__TURN_MS": "1s"}
    sets = ["schedule.store_gone_s=10min", "node.workers=2"]

    found = load(config_path=None, environ=environ, flags={"node.workers": "4"}, sets=sets, cwd=tmp_path)

    schedule = found.config.schedule
    assert (found.config.gc.lifetime_ms, schedule.split_bytes, schedule.store_gone_s) == (604_800_000, 512 << 20, 600)
    assert [warning.partition(":")[0] for warning in found.warnings] == [
        "node.workers is given more than once",
        "gc.interval_ms is 30ms, below the useful range of 1s to 1d",
        "node.data_dir '~/data' is in a local directory named '~'",
    ]


@pytest.mark.parametrize(("fail_fast", "count"), [("true", 1), ("false", 0)])
def test_holding_pipelines_is_doubted_only_beside_fail_fast(fail_fast: str, count: int, tmp_path: Path) -> None:
    sets = ["redis.hold_pipelines=true", f"redis.fail_fast={fail_fast}"]
    found = load(config_path=None, environ={}, flags={}, sets=sets, cwd=tmp_path)
    assert found.warnings == ("redis.hold_pipelines has no effect with redis.fail_fast",) * count
