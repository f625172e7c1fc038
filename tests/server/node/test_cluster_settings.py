"""The settings of the cluster replace those of each node, and never keep a node from running."""

import pytest

from nokv.config import MIB, ConfigError, NodeConfig
from nokv.node.settings import flag_layer, merge
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.settings.cluster import Effective, effective, record_changes, settings_in
from nokv.settings.values import with_overrides


def node(own: dict[str, object], cluster: dict[str, object]) -> Effective:
    config, origins = merge([flag_layer(own, ())])
    result = effective(config, origins, cluster)
    assert with_overrides(config, result.overrides) == result.config
    return result


def stored(*changes: dict[str, object]) -> dict[str, object]:
    records = ClusterRecords()
    for change in changes:
        records = records.changed(record_changes(NodeConfig(), records, change))
    return settings_in(records)


def test_the_cluster_has_priority_over_the_settings_of_a_node() -> None:
    result = node({"gc.lifetime_ms": 1, "gc.turn_ms": 2}, {"gc.lifetime_ms": 3})
    assert (result.config.gc.lifetime_ms, result.config.gc.turn_ms) == (3, 2)
    assert [result.origins[f"gc.{name}"] for name in ("lifetime_ms", "turn_ms", "interval_ms")] == [
        "cluster",
        "flag",
        "default",
    ]


def test_config_set_on_a_node_has_priority_over_the_cluster() -> None:
    result = effective(NodeConfig(), {"gc.lifetime_ms": "config set"}, {"gc.lifetime_ms": 3})
    assert (result.config, result.overrides) == (NodeConfig(), {})


@pytest.mark.parametrize("setting", [{"limits.value_bytes_max": 31 * MIB}, {"schedule.split_bytes": MIB}])
def test_defaults_follow_the_cluster_as_they_follow_a_file(setting: dict[str, object]) -> None:
    result = node({}, setting)
    assert (result.config, result.conflicts) == (merge([flag_layer(setting, ())])[0], ())


def test_a_setting_of_a_node_that_does_not_fit_gives_way() -> None:
    result = node({"schedule.merge_bytes": 64 * MIB}, {"schedule.split_bytes": 8 * MIB})
    assert (result.config.schedule.split_bytes, result.config.schedule.merge_bytes) == (8 * MIB, 4 * MIB)
    assert result.conflicts == ("schedule.merge_bytes (flag) is ignored: it does not fit the settings of the cluster",)


def test_a_node_keeps_its_own_section_if_the_one_of_the_cluster_cannot_work_there() -> None:
    result = node({"router.message_bytes_max": 25 * MIB}, {"limits.value_bytes_max": 30 * MIB, "gc.turn_ms": 7})
    assert (result.config.limits.value_bytes_max, result.config.gc.turn_ms) == (MIB, 7)
    assert "limits.* are ignored" in result.conflicts[0] and "router.message_bytes_max" in result.conflicts[0]


def test_settings_of_later_versions_are_ignored_and_can_be_removed() -> None:
    assert node({}, {"gc.later": 1}).config == NodeConfig()
    records = ClusterRecords(1, {"settings/gc.later": b"1"})
    assert record_changes(NodeConfig(), records, {"gc.later": None}) == {"settings/gc.later": None}


def test_values_are_stored_without_their_units() -> None:
    change = {"gc.lifetime_ms": "1h", "schedule.repair": "false", "schedule.store_gone_s": 60, "gc.turn_ms": 5}
    expected = {"gc.lifetime_ms": 3_600_000, "schedule.repair": False, "schedule.store_gone_s": 60.0}
    assert stored(change, {"gc.turn_ms": None}) == expected


@pytest.mark.parametrize(
    ("path", "value", "cause"),
    [
        ("gc.liftime_ms", 1, "did you mean gc.lifetime_ms"),
        ("gc.liftime_ms", None, "unknown setting"),
        ("raft.tick_ms", 1, "each node has its own value"),
        ("gc.lifetime_ms", "soon", "is not a duration"),
        ("gc.lifetime_ms", True, "Expected `int`"),
        ("schedule.split_keys", "1M", "give a whole number without a unit"),
        ("gc.lifetime_ms", 0, "too low"),
        ("schedule.store_gone_s", "nan", "is not a duration"),
        ("schedule.worker_busy_min", "nan", "not a number"),
        ("schedule.merge_bytes", "1GiB", "half of schedule.split_bytes"),
        ("limits.value_bytes_max", "40MiB", "31 MiB"),
        ("limits.lock_ttl_ms_max", 600, "600 ms is too low: set at least 5000 ms"),
        ("limits.command_timeout_ms", 5, "5 ms is too low"),
        ("limits.read_timeout_ms", "5", "5 ms is too low"),
    ],
)
def test_an_invalid_change_is_refused_with_its_cause(path: str, value: object, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        stored({path: value})


def test_a_setting_that_another_one_needs_cannot_be_removed() -> None:
    with pytest.raises(ConfigError, match=r"half of schedule\.split_bytes"):
        stored({"schedule.split_bytes": "4GiB", "schedule.merge_bytes": "1GiB"}, {"schedule.split_bytes": None})
