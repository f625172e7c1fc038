"""Settings accept the special values that their descriptions name, as in "0: no limit"."""

import re

import pytest

from nokv.config import NodeConfig, check
from nokv.node.settings import flag_layer, merge
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.settings.cluster import is_cluster_wide, record_changes
from nokv.settings.descriptions import descriptions
from nokv.settings.values import flatten, schema

NAMED = [
    (path, value.strip('"'))
    for path, text in descriptions().items()
    if path in schema()
    for value in re.findall(r"(?:^|[.;] )(\S+)[:;] ", text)
]
LISTED = [
    (path, value)
    for path, text in descriptions().items()
    if (words := re.match(r"((?:[a-z]+,? )+)or ([a-z]+)[.:]", text))
    for value in (*words[1].replace(",", "").split(), words[2])
]


def test_all_forms_of_special_values_are_found() -> None:
    assert {("raft.lazy_appends", "0"), ("listen.http", "off"), ("node.pin", "none"), ("curve.dir", "")} <= {*NAMED}
    assert {("log.level", "error"), ("log.format", "json")} <= {*LISTED}


@pytest.mark.parametrize(("path", "value"), NAMED + LISTED)
def test_a_setting_accepts_its_special_value(path: str, value: str) -> None:
    config, _origins = merge([flag_layer({}, [f"{path}={value}"])])
    check(config)
    assert str(flatten(config)[path]).lower().removesuffix(".0") == value
    if is_cluster_wide(path):
        assert record_changes(NodeConfig(), ClusterRecords(), {path: value})
