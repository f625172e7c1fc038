"""The sources of a node's labels, and the first placement of a topology file with labels."""

import json
from collections import Counter
from pathlib import Path

import click
import pytest

from nokv.cli.local.start import label_values
from nokv.config import ConfigError, labels_of
from nokv.node.settings import load
from nokv.proto.labels import Labels
from nokv.runtime.topology import TopologyError, encode, parse


def document(*labels: dict[str, str], regions: int = 12) -> str:
    stores = [
        {"id": at, "client": f"127.0.0.1:{7000 + 10 * at}", "peer": f"127.0.0.1:{7001 + 10 * at}", "labels": one}
        for at, one in enumerate(labels, start=1)
    ]
    return json.dumps({"cluster_id": 9, "stores": stores, "presplit": {"regions": regions}})


def loaded(directory: Path, *flags: str, **environ: str) -> Labels:
    (directory / "t.json").write_text(document({"zone": "a", "rack": "r1", "host": "h1"}))
    given = {"node.topology": "t.json", **label_values(flags)}
    return labels_of(load(config_path=None, environ=environ, flags=given, sets=(), cwd=directory).config)


def test_each_label_comes_from_the_source_with_the_highest_priority(tmp_path: Path) -> None:
    assert loaded(tmp_path) == Labels("a", "r1", "h1")
    (tmp_path / "nokv.toml").write_text('[labels]\nzone = ""\nrack = "r2"\n')
    assert loaded(tmp_path, NOKV_LABELS__ZONE="", NOKV_LABELS__HOST="h2") == Labels("a", "r2", "h2")
    assert loaded(tmp_path, "zone=c,rack=r3", "host=h3", NOKV_LABELS__ZONE="b") == Labels("c", "r3", "h3")


@pytest.mark.parametrize("flags", [("a",), ("zon=a",), ("zone=",), ("zone=a,",), ("zone=a", "zone=b")])
def test_a_malformed_flag_is_refused(flags: tuple[str, ...]) -> None:
    with pytest.raises(click.BadParameter, match=r"is none of zone=NAME, rack=NAME, host=NAME|zone is given twice"):
        label_values(flags)


@pytest.mark.parametrize("value", ["a b", "a/b", "<b>", "-a", "ä", "a\nb", "a" * 254])
def test_an_invalid_label_is_refused_with_its_place(tmp_path: Path, value: str) -> None:
    with pytest.raises(ConfigError, match=r"labels\.zone: "):
        loaded(tmp_path, NOKV_LABELS__ZONE=value)
    with pytest.raises(ConfigError, match=r"schedule\.leader_zone: "):
        loaded(tmp_path, NOKV_SCHEDULE__LEADER_ZONE=value)
    with pytest.raises(TopologyError, match=r"stores\[1\]\.labels\.rack: "):
        parse(document({}, {"rack": value}))


def test_a_mistyped_name_of_a_label_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="did you mean NOKV_LABELS__ZONE"):
        loaded(tmp_path, NOKV_ZONE="a")
    with pytest.raises(TopologyError, match="unknown field `zon`"):
        parse(document({"zon": "a"}))


@pytest.mark.parametrize("zones", ["aabbcc", "abcabc", "aaaabc"])
def test_the_first_regions_have_a_replica_in_each_zone_and_evenly_many_leaders(zones: str) -> None:
    topology = parse(document(*({"zone": zone} for zone in zones)))
    for region in topology.regions:
        assert sorted(zones[peer.store_id - 1] for peer in region.peers) == ["a", "b", "c"]
    assert set(Counter(topology.leaders.values()).values()) == {2}
    assert parse(encode(topology)) == topology
