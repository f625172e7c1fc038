"""The Kubernetes manifest of the backup follower and of pruning fits the commands and the manifest of the nodes."""

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

import nokv
from nokv.cli.cluster.backup import backup

KUBERNETES = Path(__file__).parents[2] / "ops/kubernetes"
SETTINGS, DEPLOYMENT, CRON_JOB = yaml.safe_load_all((KUBERNETES / "backup.yaml").read_text())
CLUSTER = {one["kind"]: one for one in yaml.safe_load_all((KUBERNETES / "nokv.yaml").read_text())}
TOPOLOGY, SERVICE, NODES = (CLUSTER[kind] for kind in ("ConfigMap", "Service", "StatefulSet"))
FOLLOWER, PRUNING = DEPLOYMENT["spec"]["template"], CRON_JOB["spec"]["jobTemplate"]["spec"]["template"]


@pytest.mark.parametrize(("pod", "option"), [(FOLLOWER, "--follow"), (PRUNING, "--prune")])
def test_a_pod_runs_a_valid_command_and_its_variables_stay_text(pod: Any, option: str, tmp_path: Path) -> None:
    (tmp_path / "nokv-node").write_text("#!/bin/sh\nprintf '%s\\n' \"$@\"\n")
    (tmp_path / "nokv-node").chmod(0o755)
    location = f"{tmp_path}/a b; $(echo c)"
    environ = SETTINGS["data"] | {"PATH": f"{tmp_path}:{os.defpath}", "BACKUP_LOCATION": location}
    environ["BACKUP_OPTIONS"] += " --jobs 2"

    words = subprocess.check_output(pod["spec"]["containers"][0]["command"], env=environ, text=True).splitlines()

    assert words[:3] == ["backup", location, option]
    assert backup.make_context("backup", words[1:]).params["jobs"] == 2


@pytest.mark.parametrize("pod", [FOLLOWER, PRUNING])
def test_a_pod_has_the_image_of_the_nodes_but_does_not_count_as_a_node(pod: Any) -> None:
    [container], volumes = pod["spec"]["containers"], pod["spec"]["volumes"]
    assert container["image"] == NODES["spec"]["template"]["spec"]["containers"][0]["image"]
    assert pod["metadata"]["labels"]["app"] != SERVICE["spec"]["selector"]["app"]
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in volumes}


def test_the_follower_finds_the_nodes_in_their_topology_file(tmp_path: Path) -> None:
    assert {"name": "topology", "configMap": TOPOLOGY["metadata"]} in FOLLOWER["spec"]["volumes"]
    url = SETTINGS["data"]["NOKV_URL"].replace("/etc/nokv", str(tmp_path))
    with pytest.raises(nokv.UsageError, match=r"topology\.json"):
        nokv.AsyncClient(url)
    (tmp_path / "topology.json").write_text(TOPOLOGY["data"]["topology.json"])
    nokv.AsyncClient(url)  # reads the file, and does not connect
