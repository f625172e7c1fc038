"""Scripts and files in ops/: they all use the same topology file, and they work."""

import http.server
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

import msgspec
import psutil
import pytest
from msgspec.structs import replace

import nokv
from nokv.cli.local.redis import redis
from nokv.config import ConfigError, NodeConfig, labels_of
from nokv.node.settings import join_target, load, read_topology
from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.proto.labels import Labels
from nokv.runtime.topology import encode, presplit
from nokv.testing.ports import PortLease
from ops.render import compose, kubernetes, probe
from tests.cli.top.sample_maker import STORES
from tests.processes.waiting import retry, wait_until

ROOT = Path(__file__).parents[2]
OPS = ROOT / "ops"
SCRIPTS = (
    "serve_from_config",
    "bootstrap_from_config",
    "run_local_cluster",
    "pin-cores",
    "kubernetes/restart_pods",
    "kubernetes/record_zones",
)
NODE = f"{sys.executable} -m nokv.cli.node"


@pytest.fixture
def node_command(tmp_path: Path) -> str:
    """`nokv-node` of this source tree as a single word."""
    path = tmp_path / "nokv-node"
    path.write_text(f'#!/bin/sh\nexec {NODE} "$@"\n')
    path.chmod(0o755)
    return str(path)


def script(name: str, *arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    command = [str(OPS / name), *arguments]
    return subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=60, env={**os.environ, **environ}
    )


def says(folder: Path, node_command: str) -> str:
    """A stand-in for `nokv-node` whose `start` only prints its arguments."""
    path = folder / "says"
    path.write_text(f'#!/bin/sh\nif [ "$1" = start ]; then echo "$@"; else exec {node_command} "$@"; fi\n')
    path.chmod(0o755)
    return str(path)


# ---- shell ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [*SCRIPTS, "../run", "../.ci/run"])
def test_scripts_parse_and_are_executable(name: str) -> None:
    path = (OPS / name).resolve()
    assert os.access(path, os.X_OK)
    assert path.read_text().startswith("#!/bin/sh\n")
    subprocess.run(["sh", "-n", str(path)], check=True)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("shellcheck") is None, reason="shellcheck is not installed: apt install shellcheck")
@pytest.mark.parametrize("name", [*SCRIPTS, "../run", "../.ci/run"])
def test_shellcheck_reports_no_problem(name: str) -> None:
    done = subprocess.run(["shellcheck", str((OPS / name).resolve())], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("name", ["serve_from_config", "bootstrap_from_config", "run_local_cluster"])
def test_scripts_without_arguments_print_their_usage(name: str) -> None:
    done = script(name)
    assert done.returncode == 2 and f"ops/{name} TOPOLOGY" in done.stderr


# ---- files ----------------------------------------------------------------------------------------------------------


def test_the_generated_files_are_up_to_date() -> None:
    topology = read_topology(OPS / "deploy" / "topology.json")
    assert (OPS / "docker" / "compose.yaml").read_text() == compose(topology, "../deploy/topology.json")
    assert (OPS / "kubernetes" / "nokv.yaml").read_text() == kubernetes(topology)


@pytest.mark.slow
def test_all_files_and_scripts_use_the_ports_of_the_topology(tmp_path: Path, node_command: str) -> None:
    """Topology, Compose, Kubernetes, scripts and clients read the same file."""
    document = json.loads((OPS / "deploy" / "topology.json").read_text())
    for store in document["stores"]:
        store["client"], store["peer"] = f"nokv-{store['id']}:7658", f"nokv-{store['id']}:7659"
        del store["http"]
    path = tmp_path / "t.json"
    path.write_text(json.dumps(document))
    topology = read_topology(path)
    for text in (compose(topology, "t.json"), kubernetes(topology)):
        assert ":7658" in text and "7660/readyz" in text, "the port of the page follows that for clients"
        assert ":6658" not in text
    check = script("serve_from_config", str(path), "2", "--check", SERVE_BIND="127.0.0.1", NODE_COMMAND=node_command)
    assert check.returncode == 0, check.stderr
    document["stores"][0]["http"], document["stores"][1]["http"] = "nokv-1:9000", "nokv-2:9000"
    path.write_text(json.dumps(document))
    assert "nokv-1.nokv:9000" in kubernetes(read_topology(path))
    serve = {"SERVE_BIND": "0.0.0.0", "SERVE_INSECURE": "1", "NODE_COMMAND": says(tmp_path, node_command)}
    told = script("serve_from_config", str(path), "2", **serve)
    assert "--set listen.http=0.0.0.0:9000" in told.stdout
    shown = script("bootstrap_from_config", str(path), str(tmp_path / "all"), NODE_COMMAND=node_command)
    assert "store 3 at nokv-3:7658" in shown.stdout
    with nokv.Client(topology=str(path)) as db:
        addresses = [node.address for node in db._sender.cache.endpoints()]
        assert addresses == [store.client_addr for store in topology.stores]
        assert all(store.client_addr.endswith(":7658") for store in topology.stores)


@pytest.mark.soak
def test_a_new_store_replaces_one_that_has_lost_its_data(tmp_path: Path, node_command: str) -> None:
    """The new store first uses a port beside the old address. When the old store has left, it takes
    over the address."""
    data, topology = tmp_path / "data", str(OPS / "deploy" / "topology.json")
    serve = {"NODE_COMMAND": says(tmp_path, node_command), "SERVE_BIND": "0.0.0.0", "SERVE_DATA": str(data)}

    def said(**more: str) -> str:
        return script("serve_from_config", topology, "3", SERVE_INSECURE="1", **serve, **more).stdout

    def told(**more: str) -> dict[str, str]:
        words = said(**more).replace("--insecure-bind", "").split()
        return dict(zip(words[1::2], words[2::2], strict=True))  # if a flag is given twice, the last one counts

    data.mkdir()
    founded = told()
    assert (founded["--store-id"], founded["--advertise"]) == ("3", "nokv-3:6678") and "--join" not in founded
    joins, joined = told(SERVE_JOIN="nokv-1:6658"), said(SERVE_JOIN="nokv-1:6658")
    assert joins["--join"] == "nokv-1:6658" and not {"--topology", "--store-id"} & joins.keys()
    assert (joins["--listen"], joins["--advertise"]) == ("0.0.0.0:7678", "nokv-3:7678")
    assert (joins["--peer-listen"], joins["--peer-advertise"]) == ("0.0.0.0:7679", "nokv-3:7679")
    assert "listen.http=0.0.0.0:6680" in joined.split(), "health checks continue to work"
    (data / "JOIN").touch()
    (data / "manifest").mkdir()
    later = told()
    assert later["--advertise"] == "nokv-3:6678" and not {"--topology", "--store-id", "--join"} & later.keys()
    (data / "JOIN").unlink()
    assert told(SERVE_JOIN="nokv-1:6658") == founded, "a store with its data keeps its identity"


@pytest.mark.slow
def test_the_number_of_a_host_can_begin_with_zeros(tmp_path: Path, node_command: str) -> None:
    """For a shell, 010 is 8 and 08 is not a number."""
    stores = [{"id": at, "client": f"nokv-{at:03}:6658", "peer": f"nokv-{at:03}:6659"} for at in range(1, 11)]
    path = tmp_path / "t.json"
    path.write_text(json.dumps({"cluster_id": 77, "stores": stores, "presplit": {"regions": 1, "replicas": 3}}))
    uname = tmp_path / "uname"
    uname.touch(0o755)
    serve = {"NODE_COMMAND": says(tmp_path, node_command), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    for number, first, store in (("010", "1", 10), ("08", "1", 8), ("000", "0", 1)):
        uname.write_text(f"#!/bin/sh\necho nokv-{number}\n")
        told = script("serve_from_config", str(path), "hostname", SERVE_FIRST=first, **serve)
        assert f"--store-id {store} " in told.stdout, told.stderr


def test_a_host_beyond_the_topology_joins_with_the_domain_and_ports_of_its_siblings(tmp_path: Path) -> None:
    node = tmp_path / "node"
    node.write_text('#!/bin/sh\n[ "$1" = start ] && echo "$*" || echo "1 db-0.db:1 db-0.db:2 db-0.db:3 - rack=r1"\n')
    node.chmod(0o755)
    uname = tmp_path / "uname"
    uname.touch(0o755)
    serve = {"NODE_COMMAND": str(node), "PATH": f"{tmp_path}:{os.environ['PATH']}", "SERVE_JOIN": "for-founders:1"}
    uname.write_text("#!/bin/sh\necho db-10\n")
    assert script("serve_from_config", "t.json", "hostname", **serve).returncode == 5, "only on request"
    serve["SERVE_GROW"] = "1"
    assert script("serve_from_config", "t.json", "hostname", **serve).stdout == (
        "start --data-dir nokv-data-11 --listen db-10.db:1 --peer-listen db-10.db:2 --set listen.http=db-10.db:3 "
        "--join nokv://?topology=t.json\n"
    )
    uname.write_text("#!/bin/sh\necho web-10\n")
    assert script("serve_from_config", "t.json", "hostname", **serve).returncode == 5


def test_a_node_joins_only_the_cluster_of_its_topology_file() -> None:
    target = join_target(f"nokv://?topology={OPS}/deploy/topology.json")
    assert target.cluster_id == 6658
    assert target.seeds == ("nokv-1:6658", "nokv-2:6668", "nokv-3:6678")


def test_further_pods_get_keys_but_are_no_founders() -> None:
    topology = read_topology(OPS / "deploy" / "topology.json")
    stores = tuple(replace(store, server_key="k" * 40) for store in topology.stores)
    text = kubernetes(replace(topology, stores=stores), 5)
    assert "replicas: 5\n" in text
    assert "nokv-4/node.key" in text
    assert "nokv-3.nokv" not in text


def test_kubernetes_needs_ids_from_one() -> None:
    topology = read_topology(OPS / "deploy" / "topology.json")
    with pytest.raises(SystemExit, match="renumber the stores"):
        kubernetes(presplit(topology.cluster_id, topology.stores[1:], regions=1))


def test_programs_on_the_host_reach_every_node_of_compose_at_its_advertised_port() -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install pyyaml")
    topology = read_topology(OPS / "deploy" / "topology.json")
    text = compose(topology, "t.json")
    assert "#   127.0.0.1 nokv-1 nokv-2 nokv-3\n" in text
    services = yaml.safe_load(text)["services"]
    for store in topology.stores:
        name, _, port = store.client_addr.partition(":")
        assert f"127.0.0.1:{port}:{port}" in services[name]["ports"]
        page = store.http_addr.partition(":")[2]
        assert f"127.0.0.1:{page}:{page}" in services[name]["ports"]
    equal = tuple(StoreInfo(StoreId(at), f"n{at}:6658", f"n{at}:6659") for at in (1, 2))
    services = yaml.safe_load(compose(presplit(topology.cluster_id, equal, regions=1), "t.json"))["services"]
    assert (services["n1"]["ports"], services["n2"]["ports"]) == (["127.0.0.1:6658:6658"], ["127.0.0.1:6668:6658"])


def test_the_yaml_files_have_the_expected_structure() -> None:
    """The test checks the structure only, because it has no container engine."""
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install pyyaml")
    services = yaml.safe_load((OPS / "docker" / "compose.yaml").read_text())["services"]
    assert {service["restart"] for service in services.values()} == {"unless-stopped"}, (
        "the containers start again after a reboot"
    )
    sources = [service.get("pull_policy") or "build" * ("build" in service) for service in services.values()]
    assert sources == ["build", "never", "never", "never"], "concurrent builds of one tag conflict"
    gateway = services.pop("redis")
    assert gateway["ports"] == ["127.0.0.1:6380:6380"] and set(gateway["depends_on"]) == set(services)
    assert gateway["entrypoint"][:2] == ["nokv-node", "redis"]
    assert redis.make_context("redis", gateway["entrypoint"][2:]).params["insecure_bind"], "its options exist"
    assert sorted(services) == ["nokv-1", "nokv-2", "nokv-3"]
    for service in services.values():
        assert service["healthcheck"]["test"][0] == "CMD" and service["stop_grace_period"] == "30s"
    documents = list(yaml.safe_load_all((OPS / "kubernetes" / "nokv.yaml").read_text()))
    kinds = {document["kind"]: document for document in documents}
    assert set(kinds) == {"ConfigMap", "NetworkPolicy", "Service", "PodDisruptionBudget", "StatefulSet"}
    spec = kinds["StatefulSet"]["spec"]
    assert spec["updateStrategy"] == {"type": "OnDelete", "rollingUpdate": None}, "an existing set has this field"
    (container,) = spec["template"]["spec"]["containers"]
    assert container["resources"]["requests"] == container["resources"]["limits"]
    assert {"startupProbe", "readinessProbe", "livenessProbe"} <= set(container)
    for name, page in {"startupProbe": "/livez", "livenessProbe": "/livez", "readinessProbe": "/readyz"}.items():
        assert page in container[name]["exec"]["command"][-1], "a restart does not bring back a quorum"
    inner = json.loads(kinds["ConfigMap"]["data"]["topology.json"])
    assert [store["client"] for store in inner["stores"]] == [f"nokv-{at}.nokv:6658" for at in range(3)]
    assert spec["replicas"] == 3 and kinds["Service"]["spec"]["clusterIP"] == "None"


def test_health_probes_ignore_a_proxy() -> None:
    paths = []

    class Page(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            paths.append(self.path)
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Page) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        _python, *arguments = json.loads(probe(server.server_port, "/livez"))
        proxy = {"http_proxy": f"http://127.0.0.1:{server.server_port}"}
        subprocess.run([sys.executable, *arguments], env=proxy, check=True)
    assert paths == ["/livez"], "a proxy is asked for the whole URL"
    assert json.loads(probe(6660, "/livez"))[-1] in (OPS / "docker" / "Dockerfile").read_text()


KUBECTL = """#!/bin/sh
case "$*" in
    *spec.replicas* | *availableReplicas*) echo 3 ;;
    "get pod"*) if [ -e "$PODS/$3" ]; then echo False; else echo True; fi ;;
    exec*) for last; do :; done; echo "$last" >> "$PODS/queries"; exit "${EXEC_CODE:-0}" ;;
    "delete pod"*) echo "$3"; if [ "$3" = "$BROKEN" ]; then touch "$PODS/$3"; else rm -f "$PODS/$3"; fi ;;
esac
"""
"""A pod is down while a file has its name. The pod $BROKEN does not come back."""


@pytest.mark.parametrize(
    ("down", "broken", "deleted", "code"),
    [
        ([], "", ["nokv-2", "nokv-1", "nokv-0"], 0),
        (["nokv-0"], "", ["nokv-0", "nokv-2", "nokv-1"], 0),
        (["nokv-0"], "nokv-0", ["nokv-0"], 4),
        ([], "nokv-2", ["nokv-2"], 4),
    ],
)
def test_no_healthy_pod_is_restarted_while_another_is_down(
    tmp_path: Path, down: list[str], broken: str, deleted: list[str], code: int
) -> None:
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    for pod in down:
        (tmp_path / pod).touch()
    path = f"{tmp_path}:{os.environ['PATH']}"
    done = script("kubernetes/restart_pods", PATH=path, PODS=str(tmp_path), BROKEN=broken, WAIT_S="0")
    assert (done.stdout.split(), done.returncode) == (deleted, code)


@pytest.mark.parametrize(
    ("exec_code", "skipped", "deleted", "message"),
    [
        ("42", "", 0, "SKIP_WAIT=replicated"),
        ("1", "", 0, "SKIP_WAIT=nodes"),
        ("1", "nodes", 3, ""),
        ("0", "x", 0, "word x"),
    ],
)
def test_pods_are_not_restarted_until_the_nodes_confirm_that_the_cluster_is_ready(
    tmp_path: Path, exec_code: str, skipped: str, deleted: int, message: str
) -> None:
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    environ = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PODS": str(tmp_path), "WAIT_S": "0"}

    done = script("kubernetes/restart_pods", EXEC_CODE=exec_code, SKIP_WAIT=skipped, **environ)

    assert len(done.stdout.split()) == deleted
    assert message in done.stderr


@pytest.mark.parametrize(
    ("skipped", "query"),
    [
        ("", "cluster&replicated&caught-up"),
        ("replicated", "cluster&no-replicated&caught-up"),
        ("caught-up,replicated", "cluster&no-replicated&no-caught-up"),
    ],
)
def test_a_restart_of_pods_names_each_condition(tmp_path: Path, skipped: str, query: str) -> None:
    (tmp_path / "kubectl").write_text(KUBECTL)
    (tmp_path / "kubectl").chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"

    done = script("kubernetes/restart_pods", PATH=path, PODS=str(tmp_path), WAIT_S="0", SKIP_WAIT=skipped)

    assert (done.returncode, set((tmp_path / "queries").read_text().split())) == (0, {query})


def test_only_nodes_the_backup_and_labelled_pods_of_the_namespace_reach_the_nodes() -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install pyyaml")
    texts = [(OPS / "kubernetes" / name).read_text() for name in ("nokv.yaml", "backup.yaml")]
    specs = {one["kind"]: one.get("spec") for text in texts for one in yaml.safe_load_all(text)}
    node, backup = (specs[kind]["template"]["metadata"]["labels"] for kind in ("StatefulSet", "Deployment"))
    policy = specs["NetworkPolicy"]

    admitted = [
        (source, [one["port"] for one in rule.get("ports", [])])
        for rule in policy["ingress"]
        for source in rule["from"]
    ]

    assert (policy["podSelector"], policy["policyTypes"]) == ({"matchLabels": node}, ["Ingress"])
    wanted = [(node, []), ({"nokv-client": "true"}, [6658]), (backup, [6658]), ({"nokv-monitor": "true"}, [6660])]
    assert admitted == [({"podSelector": {"matchLabels": labels}}, ports) for labels, ports in wanted]


@pytest.mark.parametrize(
    ("environ", "arguments", "code", "is_open"),
    [
        ({}, [], 5, False),
        ({"SERVE_INSECURE": "0"}, [], 5, False),
        ({"SERVE_INSECURE": "1"}, [], 0, True),
        ({"SERVE_INSECURE": "1", "SERVE_CURVE_DIR": "keys"}, [], 0, False),
        ({"NOKV_CURVE__DIR": "keys"}, [], 0, False),
        ({}, ["--curve-dir", "keys"], 0, False),
        ({"SERVE_BIND": "127.0.0.1"}, [], 0, False),
    ],
)
def test_a_container_without_keys_opens_its_ports_only_on_request(
    tmp_path: Path, environ: dict[str, str], arguments: list[str], code: int, is_open: bool
) -> None:
    node = tmp_path / "node"
    node.write_text('#!/bin/sh\n[ "$1" = start ] && echo "$*" || echo "1 a:1 a:2 - -"\n')
    node.chmod(0o755)
    environ = {"NODE_COMMAND": str(node), "SERVE_BIND": "0.0.0.0", **environ}

    done = script("serve_from_config", "t.json", "1", *arguments, **environ)

    assert (done.returncode, "--insecure-bind" in done.stdout) == (code, is_open)
    assert ("SERVE_INSECURE=1" in done.stderr) == bool(code)


def test_with_keys_each_pod_gets_its_own_folder() -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install pyyaml")
    topology = read_topology(OPS / "deploy" / "topology.json")
    stores = tuple(msgspec.structs.replace(store, server_key="k" * 40) for store in topology.stores)
    text = kubernetes(msgspec.structs.replace(topology, stores=stores))
    (pod,) = (one["spec"]["template"]["spec"] for one in yaml.safe_load_all(text) if one["kind"] == "StatefulSet")
    (secret,) = (volume["secret"] for volume in pod["volumes"] if volume["name"] == "keys")
    assert secret["defaultMode"] == 0o400
    assert {"key": "nokv-2.node.key", "path": "nokv-2/node.key"} in secret["items"]
    assert len(secret["items"]) == 3 * len(stores)
    (container,) = pod["containers"]
    (mount,) = (mount for mount in container["volumeMounts"] if mount["name"] == "keys")
    assert {"name": "SERVE_CURVE_DIR", "value": mount["mountPath"]} in container["env"]
    assert mount["subPathExpr"] == "$(POD_NAME)"
    (status,) = (mount for mount in container["volumeMounts"] if mount["name"] == "status")
    assert {"name": "SERVE_TOKEN_FILE", "value": f"{status['mountPath']}/token"} in container["env"]
    assert [volume["secret"]["optional"] for volume in pod["volumes"] if volume["name"] == "status"] == [True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("environ", "host"),
    [
        ({"SERVE_TOKEN_FILE": "missing"}, "127.0.0.1"),
        ({"SERVE_TOKEN_FILE": __file__}, "0.0.0.0"),
        ({"NOKV_LISTEN__HTTP": "0.0.0.0:6660"}, "127.0.0.1"),
        ({"NOKV_LISTEN__HTTP_TOKEN_FILE": "token"}, "127.0.0.1"),
        ({"NOKV_LISTEN__HTTP_TOKEN_FILE": "token", "NOKV_LISTEN__HTTP": "0.0.0.0:6660"}, "0.0.0.0"),
    ],
)
def test_a_container_with_keys_opens_its_page_only_on_request_and_with_a_token(
    tmp_path: Path, node_command: str, environ: dict[str, str], host: str
) -> None:
    serve = {"NODE_COMMAND": says(tmp_path, node_command), "SERVE_BIND": "0.0.0.0", "SERVE_CURVE_DIR": "keys"}
    told = script("serve_from_config", str(OPS / "deploy" / "topology.json"), "1", **serve, **environ).stdout
    assert f"--set listen.http={host}:6660" in told and "--insecure-bind" not in told


@pytest.mark.parametrize("name", ["docker/compose.yaml", "kubernetes/nokv.yaml"])
def test_no_field_occurs_twice(name: str) -> None:
    """Compose and kubectl refuse such files, but PyYAML takes the last value."""
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install pyyaml")
    waiting = list(yaml.compose_all((OPS / name).read_text()))
    while waiting:
        node = waiting.pop()
        if isinstance(node, yaml.MappingNode):
            names = [key.value for key, _value in node.value]
            assert len(set(names)) == len(names), names
            waiting += [value for _key, value in node.value]
        elif isinstance(node, yaml.SequenceNode):
            waiting += node.value


@pytest.mark.skipif(shutil.which("kubeconform") is None, reason="kubeconform is not installed")
def test_the_kubernetes_file_has_a_valid_schema() -> None:
    subprocess.run(["kubeconform", "-strict", str(OPS / "kubernetes" / "nokv.yaml")], check=True)


def test_the_container_runs_the_node_directly_and_without_privileges() -> None:
    """A shell as the entry point would not pass on SIGTERM."""
    lines = (OPS / "docker" / "Dockerfile").read_text().splitlines()
    assert 'ENTRYPOINT ["nokv-node"]' in lines and "USER nokv" in lines
    assert any(line.startswith("HEALTHCHECK") for line in lines) and not any("/readyz'" in line for line in lines)
    copied = [word for line in lines if line.startswith("COPY") and "--from" not in line for word in line.split()[1:-1]]
    copied.remove(".")
    copied += ["pyproject.toml", "README.md", "LICENSE", "nokv", "ops/wheel"]  # what the compiled wheel needs of "."
    assert all((ROOT / name).exists() for name in copied), copied
    needed = (OPS / "docker" / "Dockerfile.dockerignore").read_text().splitlines()
    assert {f"!{name}" for name in copied} <= set(needed)


def test_the_systemd_unit_is_valid(tmp_path: Path) -> None:
    unit = (OPS / "systemd" / "nokv.service").read_text()
    for line in ("Type=notify", "WatchdogSec=20", "LimitNOFILE=65536", "RestartPreventExitStatus=2 5 6 7 8"):
        assert line in unit.splitlines()
    assert "StartLimitIntervalSec=0" in unit.splitlines(), "a cause that outlasts some starts can still disappear"
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    path = tmp_path / "nokv.service"
    path.write_text(unit.replace("/usr/bin/nokv-node", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, check=False)
    complaints = [line for line in done.stderr.splitlines() if "nokv.service" in line]
    assert done.returncode == 0 and not complaints, done.stderr


def test_with_the_installed_settings_no_node_starts_until_its_id_is_set(tmp_path: Path) -> None:
    """If the installed settings contained an id, three machines would found three clusters with them."""
    text = (OPS / "systemd" / "nokv.toml").read_text()
    path = tmp_path / "nokv.toml"

    def loaded(*changes: tuple[str, str]) -> NodeConfig:
        edited = text.replace("/etc/nokv/topology.json", str(OPS / "deploy" / "topology.json"))
        for old, new in changes:
            assert old in edited
            edited = edited.replace(old, new)
        path.write_text(edited)
        return load(config_path=str(path), environ={}, flags={}, sets=(), cwd=tmp_path).config

    with pytest.raises(ConfigError, match=r"node\.store_id"):
        loaded()
    with pytest.raises(ConfigError, match=r"node\.store_id"):
        loaded(("topology =", "# topology ="))
    assert loaded(("store_id = 0", "store_id = 3")).listen.client == "nokv-3:6678"
    assert loaded(("store_id = 0", "store_id = 1"), ("topology =", "# topology =")) == NodeConfig()
    assert loaded(("store_id = 0", 'join = "nokv-1:6658"'), ("topology =", "# topology =")).node.join == "nokv-1:6658"


# ---- clusters -------------------------------------------------------------------------------------------------------


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.timeout(180)
def test_run_local_cluster_serves_and_stops_all_processes(tmp_path: Path, node_command: str) -> None:
    """The regions are those of the topology file, and no process remains after an interrupt."""
    lease = PortLease(4)
    try:
        path = tmp_path / "t.json"
        document = {
            "cluster_id": 77,
            "stores": [
                {
                    "id": at + 1,
                    "client": f"127.0.0.1:{lease.ports[2 * at]}",
                    "peer": f"127.0.0.1:{lease.ports[2 * at + 1]}",
                }
                for at in range(2)
            ],
            "presplit": {"regions": 2, "replicas": 2},
        }
        path.write_text(json.dumps(document))
        folder = tmp_path / "all"
        command = [str(OPS / "run_local_cluster"), str(path), str(folder), "--workers", "1", "--pin", "none"]
        running = subprocess.Popen(
            command, stdout=subprocess.DEVNULL, env={**os.environ, "NODE_COMMAND": node_command}, start_new_session=True
        )
        try:
            with nokv.Client(topology=str(path), timeout=5.0) as db:
                retry(lambda: db.put(b"hello", b"world"))
                assert db.get(b"hello") == b"world"
                found = [route.region for route in db.cluster.regions()]
                assert found == list(read_topology(path).regions)
            family = psutil.Process(running.pid).children(recursive=True)
            assert len(family) >= 8, "two supervisors with three children each"
            os.killpg(running.pid, signal.SIGINT)  # as a terminal does after Ctrl-C
            assert running.wait(60) == 0
            assert "draining" in (folder / "store-1" / "log").read_text()
            wait_until(lambda: not any(alive(process) for process in family), "all processes to end")
        finally:
            if running.poll() is None:
                os.killpg(running.pid, signal.SIGKILL)
                running.wait()
        assert {entry.name for entry in folder.iterdir()} == {"store-1", "store-2"}
        again = script("bootstrap_from_config", str(path), str(folder), NODE_COMMAND=node_command)
        assert again.returncode == 0 and (folder / "store-1" / "data" / "VERSION").exists(), (
            "existing files are not changed"
        )
    finally:
        lease.close()


def alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow
@pytest.mark.processes
def test_serve_from_config_refuses_a_store_that_the_file_does_not_list(tmp_path: Path, node_command: str) -> None:
    path = tmp_path / "t.json"
    path.write_bytes(encode(presplit(STORES[0].id, STORES, regions=1)))  # type: ignore[arg-type]
    done = script("serve_from_config", str(path), "9", NODE_COMMAND=node_command)
    assert (done.returncode, "has no store 9" in done.stderr) == (5, True)
    path.write_text("{}")
    assert script("serve_from_config", str(path), "1", NODE_COMMAND=node_command).returncode == 5


# ---- zones ----------------------------------------------------------------------------------------------------------


def test_a_pod_gets_its_zone_and_host_from_kubernetes_and_not_from_the_topology_file(tmp_path: Path) -> None:
    yaml = pytest.importorskip("yaml", reason="PyYAML is not installed: pip install pyyaml")
    topology = replace(read_topology(OPS / "deploy" / "topology.json"), labels={StoreId(1): Labels("elsewhere")})
    text = kubernetes(topology)
    assert "elsewhere" not in text
    pod = list(yaml.safe_load_all(text))[-1]["spec"]["template"]["spec"]
    assert pod["topologySpreadConstraints"][0]["topologyKey"] == "topology.kubernetes.io/zone"
    fields = {"metadata.labels['topology.kubernetes.io/zone']": "eu-1a", "spec.nodeName": "ip-10-0-0-1.internal"}
    sources = {one["name"]: one.get("valueFrom", {}).get("fieldRef") for one in pod["containers"][0]["env"]}
    environ = {name: fields[source["fieldPath"]] for name, source in sources.items() if source}
    config = load(config_path=None, environ=environ, flags={}, sets=(), cwd=tmp_path).config
    assert labels_of(config) == Labels("eu-1a", "", "ip-10-0-0-1.internal")


KUBECTL_WITH_ZONES = """#!/bin/sh
case "$*" in
    *spec.replicas*) echo 2 ;;
    "get pod"*) echo "node-of-$3" ;;
    "get node node-of-nokv-0"*) echo a ;;
    "get node"*) echo "$LAST_ZONE" ;;
    patch*) echo "$5" ;;
esac
"""


def test_zones_are_recorded_for_all_pods_or_for_none(tmp_path: Path) -> None:
    (tmp_path / "kubectl").write_text(KUBECTL_WITH_ZONES)
    (tmp_path / "kubectl").chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    recorded = script("kubernetes/record_zones", PATH=path, LAST_ZONE="b")
    assert json.loads(recorded.stdout) == {"data": {"zone.nokv-0": "a", "zone.nokv-1": "b"}}
    refused = script("kubernetes/record_zones", PATH=path, LAST_ZONE="")
    assert (refused.returncode, refused.stdout) == (4, "")


def test_a_container_gets_a_recorded_zone_and_a_replacement_gets_the_labels_of_its_store(tmp_path: Path) -> None:
    node = tmp_path / "node"
    node.write_text('#!/bin/sh\n[ "$1" = start ] && echo "$NOKV_LABELS__ZONE $*" || echo "1 a:1 a:2 - - rack=r1"\n')
    node.chmod(0o755)
    (tmp_path / f"zone.{os.uname().nodename}").write_text("recorded")
    serve = {"NODE_COMMAND": str(node), "SERVE_DATA": str(tmp_path / "data"), "SERVE_JOIN": "b:1"}
    for given, zone in (("", "recorded"), ("given", "given")):
        told = script("serve_from_config", str(tmp_path / "t.json"), "1", NOKV_LABELS__ZONE=given, **serve).stdout
        assert told.startswith(f"{zone} start") and "--label rack=r1" in told
