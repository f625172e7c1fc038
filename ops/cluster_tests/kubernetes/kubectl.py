"""The commands of kubectl that the scripts and the manual use, for the StatefulSet of `pods`."""

import json
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Final

from ops.cluster_tests.kubernetes.pods import StatefulSet, ordinal_of

ZONES: Final = "abc"
_PROGRAM: Final = """\
import json, socket, sys
connection = socket.socket(socket.AF_UNIX)
connection.connect(sys.argv[0] + ".socket")
connection.sendall(json.dumps(sys.argv[1:]).encode() + b"\\n")
code, output = json.load(connection.makefile())
print(output, end="")
sys.exit(code)
"""


def install(directory: Path, pods: StatefulSet) -> None:
    """Write the program `kubectl`, and serve its calls in a thread."""
    program = directory / "kubectl"
    program.write_text(f"#!{sys.executable} -S\n{_PROGRAM}")
    program.chmod(0o755)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"{program}.socket")
    listener.listen()
    threading.Thread(target=_serve, args=(listener, pods), daemon=True).start()


def _serve(listener: socket.socket, pods: StatefulSet) -> None:
    with listener:
        while True:
            with listener.accept()[0] as connection, connection.makefile("rw") as stream:
                json.dump(_run(pods, json.loads(stream.readline())), stream)


def _run(pods: StatefulSet, arguments: list[str]) -> tuple[int, str]:
    """The exit code and the output of a command."""
    match [word for word in arguments if word != "--ignore-not-found"]:
        case ["get", _kind, name, "-o", path]:
            return 0, str(_field(pods, name, path))
        case ["exec", name, "--", *command]:
            done = pods.pods[name].execute(command)
            return done.returncode, done.stdout + done.stderr
        case ["wait", "--for=condition=Ready", _timeout, pod]:  # the run has a shorter limit
            while not pods.is_ready(pod.removeprefix("pod/")):
                time.sleep(1)
        case ["scale", "statefulset", "nokv", "--replicas", replicas]:
            pods.scale(int(replicas))
        case ["patch", "configmap", "nokv-topology", "-p", patch]:
            pods.patch_config(json.loads(patch)["data"])
        case ["delete", "pod", name]:
            _delete(pods, [f"pod/{name}"])
        case ["delete", *objects]:
            _delete(pods, objects)
        case _:
            raise NotImplementedError(arguments)
    return 0, ""


def _field(pods: StatefulSet, name: str, path: str) -> object:
    if ".spec.replicas" in path:
        return len(pods.pods)
    if ".status.availableReplicas" in path:
        return sum(map(pods.is_ready, pods.pods))
    if '"Ready"' in path:
        return pods.is_ready(name)
    if ".containerPort" in path:
        return next(port["containerPort"] for port in pods.container["ports"] if f'"{port["name"]}"' in path)
    if ".spec.nodeName" in path:
        return f"host-{name}"
    if "/zone" in path:
        return ZONES[ordinal_of(name) % len(ZONES)]
    raise NotImplementedError(path)


def _delete(pods: StatefulSet, objects: list[str]) -> None:
    names = [one.removeprefix("pod/") for one in objects if one.startswith("pod/")]
    for name in names:
        pods.pods[name].delete()
    for one in objects:
        if one.startswith("pvc/"):
            pods.delete_volume(one.removeprefix("pvc/"))
    for name in names:
        pods.create(name)
    pods.publish()
