"""Sources of settings: their order, origins, units, and errors with the path and the most similar name."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv import config as config_module
from nokv.config import (
    HTTP_AUTO,
    HTTP_OFF,
    SEGMENT_BYTES_MAX,
    ConfigError,
    NodeConfig,
    RaftSection,
    check,
    election_timeout_ms,
    from_json,
    lease_ms,
    parse_cpu_list,
    to_json,
)
from nokv.node.settings import (
    DEPENDENT_ORIGIN,
    Settings,
    env_layer,
    file_layer,
    flag_layer,
    flatten,
    load,
    merge,
    schema,
    with_changes,
)
from nokv.proto.control import StoreInfo
from nokv.proto.ids import ClusterId, StoreId
from nokv.runtime.topology import encode, presplit
from nokv.settings.descriptions import descriptions
from nokv.storage.wal import log

TOPOLOGY = {
    "cluster_id": 9,
    "stores": [
        {"id": 1, "client": "127.0.0.1:7001", "peer": "127.0.0.1:7002"},
        {"id": 2, "client": "127.0.0.1:7003", "peer": "127.0.0.1:7004"},
    ],
    "presplit": {"regions": 2},
}


def loaded(
    cwd: Path,
    *,
    config_path: str | None = None,
    env: dict[str, str] | None = None,
    flags: dict[str, object] | None = None,
    sets: tuple[str, ...] = (),
) -> Settings:
    return load(config_path=config_path, environ=env or {}, flags=flags or {}, sets=sets, cwd=cwd)


def test_defaults_alone_are_a_valid_configuration(tmp_path: Path) -> None:
    settings = loaded(tmp_path)
    assert settings.config == NodeConfig()
    assert set(settings.origins.values()) == {"default"}
    assert settings.sources == ("defaults",)
    assert settings.config.raft.election_ticks == 10
    assert settings.config.raft.heartbeat_ticks == 2
    assert settings.config.raft.max_message_bytes == 1 << 20
    assert settings.config.raft.max_inflight == 256
    assert settings.config.raft.log_retain_entries == 4096


def test_each_source_overrides_only_the_settings_that_it_contains(tmp_path: Path) -> None:
    (tmp_path / "nokv.toml").write_text("[raft]\ntick_ms = 20\nelection_ticks = 20\nmax_inflight = 8\n")
    env = {"NOKV_RAFT__ELECTION_TICKS": "30", "NOKV_LOG__LEVEL": "debug", "NOKV_URL": "nokv://x"}
    settings = loaded(tmp_path, env=env, flags={"log.level": "error"}, sets=("raft.max_inflight=9",))
    raft = settings.config.raft
    assert (raft.tick_ms, raft.election_ticks, raft.max_inflight) == (20, 30, 9)
    assert settings.config.log.level == "error"
    assert settings.origins["raft.tick_ms"] == "nokv.toml"
    assert settings.origins["raft.election_ticks"] == "env NOKV_RAFT__ELECTION_TICKS"
    assert settings.origins["raft.max_inflight"] == "--set"
    assert settings.origins["log.level"] == "flag"
    assert settings.origins["raft.heartbeat_ticks"] == "default"
    assert settings.sources == ("defaults", "nokv.toml", "env (2 keys)", "flags (2 keys)")


def test_the_configuration_file_is_chosen_by_flag_environment_or_default(tmp_path: Path) -> None:
    for name, ticks in (("nokv.toml", 11), ("env.toml", 12), ("flag.toml", 13)):
        (tmp_path / name).write_text(f"[raft]\nelection_ticks = {ticks}\n")
    env = {"NOKV_CONFIG": "env.toml"}
    assert loaded(tmp_path).config.raft.election_ticks == 11
    assert loaded(tmp_path, env=env).config.raft.election_ticks == 12
    assert loaded(tmp_path, env=env, config_path="flag.toml").config.raft.election_ticks == 13
    with pytest.raises(ConfigError, match=r"gone\.toml"):
        loaded(tmp_path, config_path="gone.toml")


@pytest.mark.parametrize(
    ("stores", "copies", "expected"), [(1, 1, 3), (2, 2, 3), (3, 3, 3), (3, 1, 1), (5, 2, 2), (5, 5, 5)]
)
def test_the_number_of_replicas_follows_from_the_topology(
    tmp_path: Path, stores: int, copies: int, expected: int
) -> None:
    listed = tuple(StoreInfo(StoreId(at), f"h:{at}00", f"h:{at}01") for at in range(1, stores + 1))
    (tmp_path / "t.json").write_bytes(encode(presplit(ClusterId(1), listed, regions=2, replicas=copies)))
    settings = loaded(tmp_path, flags={"node.topology": "t.json", "node.store_id": 1})
    assert settings.config.schedule.replicas == expected


@pytest.mark.parametrize(("stores", "voters", "expected"), [(4, 3, 3), (3, 2, 2), (2, 1, 1), (6, 5, 5)])
def test_learners_in_a_topology_do_not_count_as_replicas(
    tmp_path: Path, stores: int, voters: int, expected: int
) -> None:
    listed = [{"id": at, "client": f"h:{at}00", "peer": f"h:{at}01"} for at in range(1, stores + 1)]
    peers = [{"store": at, "peer": at, "role": "voter" if at <= voters else "learner"} for at in range(1, stores + 1)]
    regions = [{"id": 1, "start": "", "end": "", "peers": peers}]
    (tmp_path / "t.json").write_text(json.dumps({"cluster_id": 1, "stores": listed, "regions": regions}))
    settings = loaded(tmp_path, flags={"node.topology": "t.json", "node.store_id": 1})
    assert settings.config.schedule.replicas == expected


def test_configured_addresses_override_those_of_the_topology(tmp_path: Path) -> None:
    (tmp_path / "t.json").write_text(json.dumps(TOPOLOGY))
    flags: dict[str, object] = {"node.topology": "t.json", "node.store_id": 2}
    settings = loaded(tmp_path, flags=flags)
    assert settings.config.listen.client == "127.0.0.1:7003"
    assert settings.origins["listen.peer"] == "topology"
    assert settings.topology is not None and len(settings.topology.regions) == 2
    assert settings.config.listen.http == HTTP_AUTO
    assert loaded(tmp_path, flags=flags | {"node.store_id": 1}).config.listen.http == HTTP_OFF, "store 2 serves there"
    nearer = loaded(tmp_path, flags=flags, sets=("listen.client=127.0.0.1:9999",))
    assert nearer.config.listen.client == "127.0.0.1:9999"
    assert nearer.config.listen.peer == "127.0.0.1:7004"
    with pytest.raises(ConfigError, match="which lists 1, 2"):
        loaded(tmp_path, flags=flags | {"node.store_id": 3})


@pytest.mark.parametrize("content", [None, "{", '{"cluster_id": 1, "stores": []}'])
def test_an_invalid_topology_is_a_configuration_error(tmp_path: Path, content: str | None) -> None:
    if content is not None:
        (tmp_path / "t.json").write_text(content)
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, flags={"node.topology": "t.json"})
    assert caught.value.path == "node.topology"


@pytest.mark.parametrize(
    ("text", "path", "value"),
    [
        ("raft.tick_ms=0.2s", "raft.tick_ms", 200),
        ("raft.tick_ms=50ms", "raft.tick_ms", 50),
        ("node.drain_timeout_s=1m", "node.drain_timeout_s", 60.0),
        ("storage.segment_bytes=32MiB", "storage.segment_bytes", 32 << 20),
        ("limits.scan_page_bytes=2MB", "limits.scan_page_bytes", 2_000_000),
        ("storage.sync=false", "storage.sync", False),
        ("node.pin=0-1", "node.pin", "0-1"),
        ("limits.value_bytes_max=512 KiB", "limits.value_bytes_max", 512 << 10),
    ],
)
def test_values_can_have_a_unit(tmp_path: Path, text: str, path: str, value: object) -> None:
    assert flatten(loaded(tmp_path, sets=(text,)).config)[path] == value


@pytest.mark.parametrize(
    ("text", "path", "reason"),
    [
        ("raft.election_tick=5", "raft.election_tick", "did you mean raft.election_ticks"),
        ("raft.segment_bytes=5", "raft.segment_bytes", "did you mean storage.segment_bytes"),
        ("nonsense=1", "nonsense", "unknown setting"),
        ("raft.tick_ms=fast", "raft.tick_ms", "fast"),
        ("raft.tick_ms=5MiB", "raft.tick_ms", "5MiB"),
        ("raft.tick_ms=0.5ms", "raft.tick_ms", "0.5"),
        ("storage.sync=maybe", "storage.sync", "maybe"),
        ("raft.tick_ms", "", "write section.key=value"),
    ],
)
def test_invalid_settings_are_refused_with_their_path(tmp_path: Path, text: str, path: str, reason: str) -> None:
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, sets=(text,))
    assert caught.value.path == path
    assert reason in caught.value.reason


def test_files_in_another_format_are_refused() -> None:
    """JSON is refused, for example."""
    for text in ('{"raft": {}}', "[raft\n", "tick_ms = 3\n"):
        with pytest.raises(ConfigError):
            file_layer(text, "f.toml")
    with pytest.raises(ConfigError, match=r"did you mean raft\.tick_ms"):
        file_layer("tick_ms = 3\n", "f.toml")
    with pytest.raises(ConfigError, match="unknown setting"):
        merge([file_layer("[raft]\n[raft.deep]\nx = 1\n", "f.toml")])


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("NOKV_RAFT_ELECTION_TICKS", "NOKV_RAFT__ELECTION_TICKS"),
        ("NOKV_DATA_DIR", "NOKV_NODE__DATA_DIR"),
        ("NOKV_DATADIR", "NOKV_NODE__DATA_DIR"),
        ("NOKV_WORKERS", "NOKV_NODE__WORKERS"),
        ("NOKV_WORKER", "NOKV_NODE__WORKERS"),
        ("NOKV_NODE_WORKERS", "NOKV_NODE__WORKERS"),
        ("NOKV__NODE__WORKERS", "NOKV_NODE__WORKERS"),
        ("nokv_node__workers", "NOKV_NODE__WORKERS"),
        ("NOKV_NODE__WORKRES", "NOKV_NODE__WORKERS"),
        ("NOKV_LOG_LEVEL", "NOKV_LOG__LEVEL"),
        ("NOKV_LISTEN", "NOKV_LISTEN__CLIENT"),
        ("NOKV_PEER_LISTEN", "NOKV_LISTEN__PEER"),
        ("NOKV_STORE_ID", "NOKV_NODE__STORE_ID"),
    ],
)
def test_a_variable_with_almost_the_name_of_a_setting_is_refused(name: str, meant: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=rf"{name} .*did you mean {meant}\?"):
        load(config_path=None, environ={name: "5"}, flags={}, sets=(), cwd=tmp_path)


def test_a_misnamed_variable_does_not_stop_a_store_that_has_data(tmp_path: Path) -> None:
    """The variable had no effect when the store was founded."""
    (tmp_path / "nokv-data" / "manifest").mkdir(parents=True)
    found = load(config_path=None, environ={"NOKV_WORKERS": "5"}, flags={}, sets=(), cwd=tmp_path)
    assert found.warnings == ("NOKV_WORKERS is not a setting; did you mean NOKV_NODE__WORKERS?",)


def test_variables_of_others_are_no_settings() -> None:
    ours = "VERSION URL CONFIG HOME IMAGE TAG USER PASSWORD HOST PORT TEST_GATES FAULT_SITE ARTEFACTS CLIENT"
    assert env_layer({f"NOKV_{name}": "1" for name in ours.split()} | {"PATH": "x"}).values == {}
    for service in ("NOKV", "NOKV_NODE", "NOKV_RAFT", "NOKV_LISTEN_PEER", "NOKV_NODE_0"):
        port = f"{service}_PORT_6658_TCP"
        injected = {
            f"{service}_SERVICE_HOST": "10.0.0.1",
            f"{service}_SERVICE_PORT": "6658",
            f"{service}_SERVICE_PORT_CLIENT": "6658",
            f"{service}_PORT": "tcp://10.0.0.1:6658",
            port: "tcp://10.0.0.1:6658",
            f"{port}_PROTO": "tcp",
            f"{port}_PORT": "6658",
            f"{port}_ADDR": "10.0.0.1",
        }
        assert env_layer(injected).values == {}


@pytest.mark.parametrize("value", ["2", " 2 ", "2\r", '"2"', "'2'\r", '" 2 "'])
def test_a_value_in_the_environment_may_have_quotes_and_spaces_around_it(tmp_path: Path, value: str) -> None:
    assert loaded(tmp_path, env={"NOKV_NODE__WORKERS": value}).config.node.workers == 2
    assert loaded(tmp_path, env={"NOKV_NODE__DATA_DIR": value}).config.node.data_dir == "2"


def test_an_empty_variable_leaves_a_number_as_it_is(tmp_path: Path) -> None:
    env = {"NOKV_NODE__WORKERS": "", "NOKV_RAFT__ELECTION_TICKS": '""', "NOKV_NODE__TOPOLOGY": ""}
    assert loaded(tmp_path, env=env).config == NodeConfig()
    assert loaded(tmp_path, env={"NOKV_NODE__WORKERS": "auto"}).config.node.workers == 0


def test_data_under_a_name_with_spaces_stay_in_use(tmp_path: Path) -> None:
    (tmp_path / "data\r").mkdir()
    env = {"NOKV_NODE__DATA_DIR": "data\r"}
    assert loaded(tmp_path, env=env).config.node.data_dir == "data\r"
    (tmp_path / "data").mkdir()
    assert loaded(tmp_path, env=env).config.node.data_dir == "data"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_may_begin_with_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "nokv.toml").write_bytes('[node]\r\ndata_dir = "dät a "\r\n'.encode(encoding))
    (tmp_path / "t.json").write_bytes(json.dumps(TOPOLOGY).encode(encoding))
    settings = loaded(tmp_path, flags={"node.topology": "t.json", "node.store_id": 1})
    assert settings.config.node.data_dir == "dät a"
    assert settings.topology is not None
    assert file_layer("\ufeff[node]\nworkers = 2\n", "f").values == {"node.workers": 2}


def test_a_file_in_another_encoding_is_refused_with_the_line(tmp_path: Path) -> None:
    (tmp_path / "nokv.toml").write_bytes("[node]\n# für\n".encode("latin-1"))
    with pytest.raises(ConfigError, match="line 2: save the file as UTF-8"):
        loaded(tmp_path)


@pytest.mark.parametrize("join", ["x=1", "a:0", "http://a", "a b:1"])
def test_a_store_without_data_needs_addresses_to_join(tmp_path: Path, join: str) -> None:
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, flags={"node.join": join, "node.data_dir": "d"})
    assert caught.value.path == "node.join"
    (tmp_path / "d" / "manifest").mkdir(parents=True)
    loaded(tmp_path, flags={"node.join": join, "node.data_dir": "d"})


RELATIONS = [
    ("raft.election_ticks=0", "raft.election_ticks"),
    ("raft.heartbeat_ticks=0", "raft.heartbeat_ticks"),
    ("raft.heartbeat_ticks=-1", "raft.heartbeat_ticks"),
    ("raft.election_ticks=2", "raft.election_ticks"),
    ("raft.lease_drift_ms=900", "raft.lease_drift_ms"),
    ("raft.lease_drift_ms=700", "raft.lease_drift_ms"),
    ("raft.max_message_bytes=64MiB", "raft.max_message_bytes"),
    ("raft.peer_message_bytes_max=1MiB", "raft.peer_message_bytes_max"),
    ("raft.uncommitted_bytes=1MiB", "raft.uncommitted_bytes"),
    ("storage.segment_bytes=10", "storage.segment_bytes"),
    ("storage.segment_bytes=1025MiB", "storage.segment_bytes"),
    ("storage.map_bytes_step=100001", "storage.map_bytes_step"),
    ("storage.free_bytes_resume=1MiB", "storage.free_bytes_resume"),
    ("storage.checkpoint_bytes=200MiB storage.map_bytes_initial=256MiB", "storage.checkpoint_bytes"),
    ("limits.key_bytes_max=401", "limits.key_bytes_max"),
    ("limits.value_bytes_max=20MiB limits.txn_bytes_max=16MiB", "limits.txn_bytes_max"),
    ("limits.value_bytes_max=32MiB", "limits.value_bytes_max"),
    ("limits.txn_bytes_max=64MiB", "limits.txn_bytes_max"),
    ("limits.scan_page_bytes=1MiB", "limits.scan_page_bytes"),
    ("limits.scan_page_bytes=8MiB router.client_queue_bytes_max=8MiB", "limits.scan_page_bytes"),
    ("limits.txn_bytes_max=24MiB limits.entry_bytes_max=24MiB", "limits.entry_bytes_max"),
    ("limits.entry_bytes_max=64MiB", "limits.entry_bytes_max"),
    ("limits.entry_batch_bytes=25MiB limits.entry_bytes_max=24MiB", "limits.entry_batch_bytes"),
    ("limits.proposals_max=20000 limits.requests_waiting_max=16384", "limits.proposals_max"),
    ("router.message_bytes_max=65MiB", "router.message_bytes_max"),
    ("router.heartbeat_timeout_ms=2000", "router.heartbeat_timeout_ms"),
    ("router.clients_queue_bytes_max=1MiB", "router.clients_queue_bytes_max"),
    ("router.reconnect_ms=2000 router.reconnect_ms_max=1000", "router.reconnect_ms_max"),
    ("manifest.down_after_ms=1000", "manifest.down_after_ms"),
    ("schedule.replicas=8", "schedule.replicas"),
    ("log.level=loud", "log.level"),
    ("log.format=xml", "log.format"),
    ("node.store_id=0", "node.store_id"),
    ("node.workers=-1", "node.workers"),
    ("node.workers=257", "node.workers"),
    ("node.data_dir=", "node.data_dir"),
    ("node.pin=x", "node.pin"),
    ("node.pin=3-1", "node.pin"),
    ("node.pin=0,0-2", "node.pin"),
    ("node.run_dir=/" + "d" * 107, "node.run_dir"),
    ("listen.client=6658", "listen.client"),
    ("listen.client=::1:6658", "listen.client"),
    ("listen.client=[::g]:6658", "listen.client"),
    ("listen.client=[fe80::1%eth0]:6658", "listen.client"),
    ("listen.client=[::0]:6658", "listen.advertise_client"),
    ("listen.peer=127.0.0.1:6658", "listen.peer"),
    ("listen.client=*:6658", "listen.client"),
    ("listen.client=0.0.0.0:6658", "listen.advertise_client"),
    ("listen.peer=0.0.0.0:6659", "listen.advertise_peer"),
    ("listen.advertise_peer=0.0.0.0:6659", "listen.advertise_peer"),
    ("listen.advertise_peer=host", "listen.advertise_peer"),
    ("listen.advertise_peer=$(POD_IP):6659", "listen.advertise_peer"),
]


@pytest.mark.parametrize(("text", "path"), RELATIONS)
def test_contradictory_settings_are_refused_with_the_one_to_change(tmp_path: Path, text: str, path: str) -> None:
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, sets=tuple(text.split()))
    assert caught.value.path == path


@pytest.mark.parametrize(
    "text",
    [
        *("limits.value_bytes_max=2MiB", "limits.value_bytes_max=31MiB", "limits.txn_bytes_max=63MiB"),
        *("limits.txn_keys_max=1000000", "limits.scan_page_bytes=8MiB", "limits.proposals_max=20000"),
        *("limits.entry_batch_bytes=25MiB", "raft.max_message_bytes=16MiB", "raft.snapshot_piece_bytes=8MiB"),
        *("raft.log_retain_bytes=1GiB", "raft.log_retain_entries=200000", "router.client_queue_bytes_max=1GiB"),
        *("router.heartbeat_ms=10s", "router.reconnect_ms=2s", "router.slow_retry_ms=1s", "manifest.heartbeat_ms=3s"),
        *("storage.checkpoint_bytes=200MB", "storage.free_bytes_min=10GiB", "schedule.split_bytes=1MiB"),
        "schedule.split_requests_per_s=5",
    ],
)
def test_defaults_follow_a_setting_that_they_must_fit(tmp_path: Path, text: str) -> None:
    assert DEPENDENT_ORIGIN in loaded(tmp_path, sets=(text,)).origins.values()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("limits.txn_keys_max=500 limits.txn_bytes_max=20MiB", (500, 20 << 20)),
        ("limits.txn_keys_max=500 limits.commit_keys_max=900", (900, 256 << 20)),
        ("limits.value_bytes_max=20MiB", (1 << 20, 256 << 20)),
    ],
)
def test_a_chosen_limit_of_requests_also_limits_commits(tmp_path: Path, text: str, expected: tuple[int, int]) -> None:
    limits = loaded(tmp_path, sets=tuple(text.split())).config.limits
    assert (limits.commit_keys_max, limits.commit_bytes_max) == expected


@pytest.mark.parametrize("path", ["router.message_bytes_max", "raft.uncommitted_bytes"])
def test_a_default_does_not_follow_beyond_a_chosen_limit(tmp_path: Path, path: str) -> None:
    config = loaded(tmp_path, sets=("limits.value_bytes_max=16MiB", f"{path}=32MiB")).config
    assert NodeConfig().limits.entry_bytes_max < config.limits.entry_bytes_max <= 32 << 20


def test_a_scheduler_that_is_switched_on_explicitly_has_its_default_rules() -> None:
    config, _origins = merge([file_layer("[schedule]\nsplit_by_load = true\nmerge_small = true", "f")])
    assert config.schedule == merge([])[0].schedule


def test_a_configuration_that_chooses_the_rules_of_its_schedulers_has_the_present_defaults() -> None:
    text = "[schedule]\nsplit_by_load = true\nsplit_requests_per_s = 0\nmerge_small = true\nmerge_fixed = false"
    assert merge([file_layer(text, "f")])[0] == NodeConfig()


def test_resuming_merges_on_a_running_node_keeps_fixed_boundaries() -> None:
    assert with_changes(NodeConfig(), {"schedule.merge_small": "true"}) == NodeConfig()


def test_defaults_that_a_file_lists_unchanged_follow_too() -> None:
    config, _origins = merge([file_layer("[limits]\nvalue_bytes_max = '4MiB'\nscan_page_bytes = '2MiB'", "f")])
    assert config.limits.scan_page_bytes == (4 << 20) + 400


@pytest.mark.parametrize(
    ("given", "structure_mib"),
    [
        ({}, 1024),
        ({"schedule.split_bytes": "8MiB"}, 8),
        ({"schedule.split_bytes": "256MiB"}, 256),
        ({"schedule.split_keys": "50000"}, 256),
        ({"schedule.split_bytes": "8MiB", "schedule.structure_bytes": "64MiB"}, 64),
    ],
)
def test_an_own_limit_of_regions_also_applies_to_structures(given: dict[str, str], structure_mib: int) -> None:
    config, _origins = merge([flag_layer(given, ())])
    assert config.schedule.structure_bytes == structure_mib << 20
    assert with_changes(config, {"log.level": "debug"}).schedule == config.schedule


def test_defaults_follow_changes_of_a_running_node_and_chosen_values_stay() -> None:
    config = with_changes(NodeConfig(), {"schedule.split_bytes": "8MiB"})
    assert with_changes(config, {"schedule.split_bytes": "2MiB"}).schedule.merge_bytes == 1 << 20
    assert with_changes(config, {"schedule.split_bytes": "256MiB"}) == NodeConfig()
    chosen = with_changes(config, {"schedule.merge_bytes": "3MiB"})
    assert with_changes(chosen, {"schedule.split_bytes": "96MiB"}).schedule.merge_bytes == 3 << 20


def test_a_node_can_bind_all_addresses_if_it_advertises_one(tmp_path: Path) -> None:
    listen = loaded(tmp_path, sets=("listen.client=0.0.0.0:6658", "listen.advertise_client=db1:6658")).config.listen
    assert (listen.client, listen.advertise_client) == ("0.0.0.0:6658", "db1:6658")


def test_the_largest_configurable_segment_is_the_largest_that_the_log_supports() -> None:
    """nokv.config cannot import the limit of the log. With a larger setting, every process would end with a failed
    assertion."""
    assert SEGMENT_BYTES_MAX == log.SEGMENT_BYTES_MAX


def test_a_snapshot_piece_with_the_largest_value_fits_into_a_message(tmp_path: Path) -> None:
    """A longer piece would be refused by the receiver and sent again for ever."""
    large = ("limits.value_bytes_max=8MiB", "limits.scan_page_bytes=9MiB", "router.client_queue_bytes_max=32MiB")
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, sets=(*large, "raft.peer_message_bytes_max=8MiB"))
    assert caught.value.path == "raft.peer_message_bytes_max"
    loaded(tmp_path, sets=(*large, "raft.peer_message_bytes_max=9MiB"))


def test_the_effective_configuration_survives_json(tmp_path: Path) -> None:
    config = loaded(tmp_path, sets=("raft.tick_ms=20", "node.pin=0-1")).config
    assert from_json(to_json(config)) == config
    with pytest.raises(ConfigError):
        from_json(b"{")
    with pytest.raises(ConfigError, match="tick_mss"):
        from_json(b'{"raft": {"tick_mss": 1}}')
    with pytest.raises(ConfigError) as caught:
        from_json(b'{"raft": {"election_ticks": 1}}')
    assert caught.value.path == "raft.election_ticks"


def test_the_effective_configuration_has_no_default_that_an_older_command_could_refuse(tmp_path: Path) -> None:
    sections = json.loads(to_json(loaded(tmp_path, sets=("log.level=debug",)).config))
    assert sections["log"] == {"level": "debug"}


TIMEOUTS = st.tuples(st.integers(1, 3000), st.integers(3, 1000))


@given(TIMEOUTS, TIMEOUTS)
def test_a_lease_is_shorter_than_the_election_timeout_of_every_node(
    ours: tuple[int, int], theirs: tuple[int, int]
) -> None:
    """Nodes can have different timeouts while the settings are changed, and the first tick of a follower may come at
    once."""
    leader, follower = (RaftSection(tick_ms=tick_ms, election_ticks=ticks) for tick_ms, ticks in (ours, theirs))
    ours_ms, theirs_ms = (election_timeout_ms(raft) - raft.tick_ms for raft in (leader, follower))
    assert lease_ms(leader) + leader.lease_drift_ms <= min(ours_ms, max(theirs_ms, 900))
    assert lease_ms(RaftSection()) == 800


def test_without_leases_their_length_is_not_checked(tmp_path: Path) -> None:
    config = loaded(tmp_path, sets=("raft.leases=false", "raft.lease_drift_ms=900")).config
    assert lease_ms(config.raft) == 0


def test_every_setting_is_documented() -> None:
    """Each field must be followed by a docstring, so that no setting is added without an explanation."""
    texts = descriptions()
    assert [path for path in schema() if not texts.get(path)] == []


def test_cpu_lists_keep_their_order() -> None:
    assert parse_cpu_list("node.pin", "6,0-2") == (6, 0, 1, 2)


def test_the_origin_of_every_setting_is_known() -> None:
    layer = flag_layer({"raft.tick_ms": 5}, ["raft.tick_ms=7"])
    assert layer.values == {"raft.tick_ms": "7"}
    assert layer.origins == {"raft.tick_ms": "--set"}


def test_the_limits_for_clients_are_those_of_the_configuration() -> None:
    flat = flatten(NodeConfig())
    for name, value in config_module.advertised_limits(NodeConfig()).items():
        sectioned = name.replace("_", ".", 1)  # gc_lifetime_ms is gc.lifetime_ms
        paths = (sectioned, *(f"{section}.{name}" for section in ("limits", "router", "manifest")))
        assert value in [flat.get(path) for path in paths]
    check(NodeConfig())


def test_a_host_name_that_begins_like_a_loopback_address_is_not_one() -> None:
    hosts = ("localhost", "127.0.0.1", "127.1", "127.example.com", "10.0.0.1")
    assert [config_module.is_loopback(host) for host in hosts] == [True, True, True, False, False]
