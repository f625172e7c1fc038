"""Runs the pods of a StatefulSet: each has its own network, host name and volume, and a container that is restarted.

The command, environment and probe are those of the YAML file. Only the paths of mounts differ, and each node has one
worker. A hosts file takes the place of DNS.
"""

import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from nokv.testing.local_node import kill_processes

OPS: Final = Path(__file__).parents[2]
RESTART_S: Final = 3.0
"""Pause before a container that has ended starts again."""
OWN_NUMBER: Final = 254


class Network:
    """A bridge and a hosts file. An address is given by its last number.

    REQUIRES: this process has network and mount namespaces of its own.
    """

    def __init__(self, root: Path, *, ipv6: bool) -> None:
        assert os.getpid() == 1, "the hosts file of the machine must not be replaced"
        self.ipv6: Final = ipv6
        self._hosts = root / "hosts"
        self._hosts.touch()
        self._cables = count()
        (root / "nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        for name in ("hosts", "nsswitch.conf"):
            subprocess.run(["mount", "--bind", root / name, f"/etc/{name}"], check=True)
        _ip([], "link add name pods type bridge", *self._setup("pods", OWN_NUMBER))

    def attach(self, pid: int, number: int) -> str:
        """Give the network of a process an address. Returns the name of its interface at the bridge."""
        cable = f"pod{next(self._cables)}"
        _ip([], f"link add name {cable} type veth peer name eth0 netns {pid}", f"link set {cable} master pods up")
        _ip(["nsenter", f"--target={pid}", "--net"], *self._setup("eth0", number))
        return cable

    def publish(self, numbers: dict[str, int]) -> None:
        """Replace the addresses of all names."""
        lines = [f"{self._address(number)} {name}.nokv {name}\n" for name, number in numbers.items()]
        with self._hosts.open("r+") as file:  # in place, because the file is mounted
            file.write("".join(["127.0.0.1 localhost\n", *lines]).ljust(1000, "\n"))

    def _address(self, number: int) -> str:
        return f"fd66:58::{number}" if self.ipv6 else f"10.66.58.{number}"

    def _setup(self, device: str, number: int) -> list[str]:
        """The hardware address follows the IP address, so that neighbours need not learn it again."""
        suffix = "/64 nodad" if self.ipv6 else "/24"
        return [
            "link set lo up",
            f"link set {device} address 02:00:00:00:00:{number:02x} up",
            f"address add {self._address(number)}{suffix} dev {device}",
        ]


class Pod:
    """A running pod."""

    def __init__(
        self, name: str, number: int, network: Network, command: list[str], environ: dict[str, str], log: Path
    ) -> None:
        self.number: Final = number
        self._environ = environ
        holder = ["unshare", "--net", "--uts", "sh", "-c", f"hostname {name} && echo && exec sleep infinity"]
        self._holder = subprocess.Popen(holder, stdout=subprocess.PIPE)
        assert self._holder.stdout is not None
        assert self._holder.stdout.readline()
        self._cable = network.attach(self._holder.pid, number)
        self._enter = ["nsenter", f"--target={self._holder.pid}", "--net", "--uts"]
        self._is_killed = False
        self._deleted = threading.Event()
        self._kubelet = threading.Thread(target=self._keep_running, args=(command, log), daemon=True)
        self._kubelet.start()

    def execute(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        """Run a command in the pod."""
        return subprocess.run([*self._enter, *command], env=self._environ, capture_output=True, text=True, check=False)

    def delete(self, *, kill: bool = False) -> None:
        """End the container and the network."""
        self._is_killed = kill
        self._deleted.set()
        self._kubelet.join()
        _ip([], f"link delete {self._cable}")
        self._holder.kill()
        self._holder.communicate()

    def _keep_running(self, command: list[str], log: Path) -> None:
        while not self._deleted.is_set():
            with log.open("a") as output:
                container = subprocess.Popen([*self._enter, *command], env=self._environ, stdout=output, stderr=output)
            while container.poll() is None and not self._deleted.wait(0.2):
                pass
            if self._is_killed:
                with suppress(psutil.NoSuchProcess):
                    supervisor = psutil.Process(container.pid)
                    kill_processes([supervisor, *supervisor.children(recursive=True)])
            container.terminate()
            container.wait()
            self._deleted.wait(RESTART_S)


class StatefulSet:
    """The objects of a YAML file. `environ` is added to that of each container, and `keys` has a directory for each."""

    def __init__(self, text: str, root: Path, network: Network, environ: dict[str, str], keys: Sequence[Path]) -> None:
        objects = {one["kind"]: one for one in yaml.safe_load_all(text)}
        spec = objects["StatefulSet"]["spec"]
        self.container: Final[dict[str, Any]] = spec["template"]["spec"]["containers"][0]
        self.pods: Final[dict[str, Pod]] = {}
        self._root = root
        self._network = network
        self._environ = environ
        self._keys = keys
        self._numbers = count(1)
        (root / "config").mkdir()
        self.patch_config(objects["ConfigMap"]["data"])
        self.scale(spec["replicas"])

    def patch_config(self, data: dict[str, str | None]) -> None:
        """Change keys of the ConfigMap. None removes a key."""
        for key, value in data.items():
            if value is None:
                (self._root / "config" / key).unlink()
            else:
                (self._root / "config" / key).write_text(value)

    def scale(self, replicas: int) -> None:
        """Add or remove the last pods."""
        while len(self.pods) > replicas:
            self.pods.popitem()[1].delete()
        while len(self.pods) < replicas:
            self.create(f"nokv-{len(self.pods)}")
        self.publish()

    def create(self, name: str, number: int = 0) -> None:
        """Start a pod, by default with an unused address. Its name keeps the old address until `publish`."""
        (self._root / f"data-{name}").mkdir(exist_ok=True)
        environ = {one["name"]: self._value(name, one) for one in self.container["env"]} | self._environ
        environ["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), str(OPS), os.environ["PATH"]])
        command = [self._mounted(name, word) for word in self.container["command"]]
        command += ["--workers", "1", "--pin", "none", "--run-dir", str(self._root / f"run-{name}")]
        number = number or next(self._numbers)
        self.pods[name] = Pod(name, number, self._network, command, environ, self._root / f"{name}.log")

    def publish(self) -> None:
        """Let the names follow the pods."""
        self._network.publish({name: pod.number for name, pod in self.pods.items()})

    def delete_volume(self, name: str) -> None:
        """Delete a volume that no pod uses."""
        shutil.rmtree(self._root / name)

    def is_ready(self, name: str) -> bool:
        """Run the readiness probe of a pod."""
        return self.pods[name].execute(self.container["readinessProbe"]["exec"]["command"]).returncode == 0

    def _value(self, pod: str, variable: dict[str, Any]) -> str:
        if "value" in variable:
            return self._mounted(pod, variable["value"])
        source = variable["valueFrom"]
        if "fieldRef" in source:
            return {"spec.nodeName": f"host-{pod}", "metadata.name": pod}.get(source["fieldRef"]["fieldPath"], "")
        path: Path = self._root / "config" / source["configMapKeyRef"]["key"]
        return path.read_text().replace("/etc/nokv/", f"{path.parent}/") if path.exists() else ""

    def _mounted(self, pod: str, text: str) -> str:
        volumes = {"data": self._root / f"data-{pod}", "topology": self._root / "config", "status": self._root}
        if self._keys:
            volumes["keys"] = self._keys[ordinal_of(pod)]
        for mount in self.container["volumeMounts"]:
            if Path(text).is_relative_to(mount["mountPath"]):
                return str(volumes[mount["name"]] / Path(text).relative_to(mount["mountPath"]))
        return text


def ordinal_of(name: str) -> int:
    """The number at the end of a name."""
    return int(name.rpartition("-")[2])


def _ip(prefix: list[str], *commands: str) -> None:
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)
