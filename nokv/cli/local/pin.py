"""`nokv-node pin`: plan, show, check and change the CPUs of the workers.

`plan`, `show`, `verify` and `systemd` change nothing. `apply` moves running workers to the CPUs that the
configuration of their node gives them. Each thread has an affinity of its own, so all threads are checked and moved.
If a node pins its workers, its other processes must be able to use all of the node's CPUs. Without pinning, the node's
processes may run on any CPU. Interrupts and the CPU governor concern the whole machine, so their settings are printed
as a script to review. `verify` ends with exit code 3 if a thread runs on another CPU than planned. nokv.node.pinning
pins workers when a node starts.
"""

import shlex

import click
import msgspec
from msgspec import Struct

from nokv.cli.common.doubts import warn_of_ignored
from nokv.cli.common.entry import CommandError, exit_on
from nokv.cli.common.options import json_option, reach_options, timeout_option
from nokv.cli.common.output import emit_json, table
from nokv.cli.doctor.host_facts import plan_of, settings_of
from nokv.cli.inspect.debug import locals_of
from nokv.config import ConfigError
from nokv.node import pinning
from nokv.node.local_nodes import LocalNodeProcess
from nokv.node.pinning import CpuInfo, choose_on_one_numa_node, read_cpu_infos
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DEGRADED, EXIT_FINE, EXIT_UNEXPECTED
from nokv.system.processes import CAN_PIN


class Pinned(Struct, frozen=True):
    """A process of a node on this machine.

    Attributes:
        cpus: all CPUs on which any thread of the process may run.
        wanted: the CPU that the node's settings give to this worker, or -1 if it is not pinned or the settings are
            unknown.
    """

    store_id: int
    worker_id: int
    """The index of the worker, or -1 if the process is not a worker."""
    pid: int
    cpus: tuple[int, ...]
    wanted: int
    process: str = "worker"
    allowed: tuple[int, ...] = ()
    """The CPUs on which each thread must run. If the tuple is empty, any CPU is allowed."""
    threads_elsewhere: int = 0
    """Number of threads whose affinity differs from `allowed`."""
    is_checked: bool = True
    """Whether the settings of the node could be read. Another account than the node's may not read them."""

    @property
    def right(self) -> bool:
        """Whether all threads have the CPUs that the settings of the node require."""
        return not self.threads_elsewhere and (self.wanted < 0 or self.cpus == (self.wanted,))

    @property
    def remedy(self) -> str:
        """A shell command that moves the threads to their CPUs."""
        return f"taskset -apc {','.join(map(str, self.allowed or (self.wanted,)))} {self.pid}"


@click.group("pin")
def pin() -> None:
    """Plan, show, check and change the CPUs of the workers."""
    if not CAN_PIN:
        raise CommandError("only Linux can pin workers to CPUs: run the node unpinned, or on Linux", EXIT_CONFIG)


@pin.command("plan")
@click.option("--workers", type=click.IntRange(min=1), help="Number of workers.  [default: one for each usable core]")
@click.option(
    "--pin", "wish", default="auto", show_default=True, metavar="auto|none|LIST", help="CPUs, as for nokv-node start."
)
@click.option(
    "--script",
    is_flag=True,
    help="Print a shell script that sets interrupts and CPU governor, to review. Nothing is run.",
)
@json_option
def plan(workers: int | None, wish: str, script: bool, as_json: bool) -> None:
    """Show the CPUs that a node started here would use."""
    cpus = pinning.read_cpus()
    count = workers or cpus.usable
    with exit_on(ConfigError, code=EXIT_CONFIG), pinning.PinnedCpus() as pinned:
        made = pinned.settle(wish, pinning.plan(wish, count, cpus))
    places = read_cpu_infos(cpus.numbers)
    advised = choose_on_one_numa_node(places, min(count, len(places)))
    if script:
        warn_of_ignored("with --script", "--json", "--pin")
        click.echo(machine_script(places, advised), nl=False)
    elif as_json:
        fields = {"note": made.note, "cpu_of": made.cpu_of, "advised": advised, "quota_cpus": cpus.quota}
        emit_json("nokv.pin-plan.v1", {**fields, "cpus": msgspec.to_builtins(places)})
    else:
        click.echo(made.note)
        rows = []
        for place in places:
            users = [str(at) for at, cpu in enumerate(made.cpu_of) if cpu == place.cpu]
            numa = place.numa if place.numa >= 0 else "-"
            rows.append((place.cpu, place.core, numa, place.governor or "-", ", ".join(users) or "-"))
        click.echo(table(("CPU", "CORE", "NUMA", "GOVERNOR", "WORKER"), rows))
        if len({place.numa for place in places}) > 1:
            click.echo(f"on one NUMA node: --pin {','.join(map(str, advised))}")


def machine_script(places: tuple[CpuInfo, ...], workers_cpus: tuple[int, ...]) -> str:
    """A script for root: moves interrupts away from the workers' CPUs and sets the workers' CPUs to full speed."""
    rest = sorted({place.cpu for place in places} - set(workers_cpus)) or sorted(place.cpu for place in places)
    spelled = ",".join(map(str, rest))
    lines = [
        "#!/bin/sh",
        "# Review, then run as root. Undo: reboot, or write back what the first lines print.",
        "set -eu",
    ]
    lines += ["grep . /proc/irq/[0-9]*/smp_affinity_list || true", ""]
    lines += [f"# Interrupts on CPU {spelled}, workers on {','.join(map(str, workers_cpus))}."]
    lines += ["for irq in /proc/irq/[0-9]*; do"]
    lines += [f'    echo {spelled} >"$irq/smp_affinity_list" 2>/dev/null || true   # some are fixed', "done", ""]
    governed = [place for place in places if place.cpu in workers_cpus and place.governor]
    if not governed:
        lines.append("# This machine has no CPU governor that can be set.")
    for place in governed:
        target = f"/sys/devices/system/cpu/cpu{place.cpu}/cpufreq/scaling_governor"
        lines.append(f"echo performance >{shlex.quote(target)}   # is {place.governor}")
    return "\n".join(lines) + "\n"


@pin.command("show")
@reach_options
@timeout_option(1.0)
@json_option
def show(url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Show on which CPUs the nodes of this machine run, and on which they should run."""
    return _print(_pinned(url, topology, timeout), as_json=as_json)


@pin.command("verify")
@reach_options
@timeout_option(1.0)
@json_option
def verify(url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Like show; exit code 3 if a thread of a node runs on a wrong CPU, or if that cannot be checked."""
    found = _pinned(url, topology, timeout, needs_all=True)
    _print(found, as_json=as_json)
    return EXIT_FINE if all(worker.right and worker.is_checked for worker in found) else EXIT_DEGRADED


@pin.command("apply")
@reach_options
@timeout_option(1.0)
@json_option
def apply(url: str, topology: str, timeout: float, as_json: bool) -> int:
    """Move all threads of running workers to the CPUs that the settings give them."""
    for process in _pinned(url, topology, timeout):
        if not process.right:
            try:
                pinning.set_affinity(process.pid, process.allowed)
            except OSError as error:
                name = f"worker {process.worker_id}" if process.worker_id >= 0 else process.process
                text = f"{name}, pid {process.pid}, cannot be moved to CPU {process.allowed}: {error.strerror}"
                raise CommandError(text, EXIT_UNEXPECTED) from error
    return _print(_pinned(url, topology, timeout), as_json=as_json)


@pin.command("systemd")
@click.option("--cpus", metavar="LIST", help="CPUs of the service.  [default: all usable CPUs]")
def systemd(cpus: str | None) -> None:
    """Print a drop-in that keeps the service on its CPUs; save it as nokv.service.d/cpus.conf."""
    usable = pinning.read_cpus().numbers
    spelled = cpus or ",".join(map(str, usable))
    with exit_on(ConfigError, code=EXIT_CONFIG):
        if spelled in ("auto", "none"):
            raise ConfigError("--cpus", f"systemd needs a list such as 0-3,6, not {spelled}")
        pinning.plan(spelled, 1, pinning.read_cpus())
    note = "# This reserves nothing: keep other services off these CPUs with their own AllowedCPUs or CPUAffinity."
    click.echo(f"# /etc/systemd/system/nokv.service.d/cpus.conf\n{note}\n[Service]\nAllowedCPUs={spelled}")


def _pinned(url: str, topology: str, timeout: float, *, needs_all: bool = False) -> list[Pinned]:
    """The processes of all nodes on this machine: for each node its workers, then the others."""
    nodes = locals_of(url, topology, timeout_ms=int(timeout * 1000), needs_all=needs_all)
    return [found for node in nodes for found in placement_of(node)]


def placement_of(node: LocalNodeProcess) -> list[Pinned]:
    """The actual and the intended CPUs of the processes of a node."""
    planned = plan_of(node, settings_of(node))
    cpu_of = [() if cpu is None else (cpu,) for cpu in planned.cpu_of] if planned else []
    everywhere = pinning.read_affinity(node.supervisor.pid).get(node.supervisor.pid, ()) if any(cpu_of) else ()
    found = []
    for index, process in sorted(node.workers.items()):
        allowed = cpu_of[index] if index < len(cpu_of) else ()
        found.append(_placed(node.store_id, "worker", process.pid, allowed, worker_id=index))
    routers = [("router", router) for router in node.routers]
    for name, other in (("supervisor", node.supervisor), ("manifest", node.manifest), *routers):
        if other is not None:
            found.append(_placed(node.store_id, name, other.pid, everywhere))
    return found if planned else [msgspec.structs.replace(one, is_checked=False) for one in found]


def _placed(store_id: int, name: str, pid: int, allowed: tuple[int, ...], *, worker_id: int = -1) -> Pinned:
    threads = pinning.read_affinity(pid)
    cpus = tuple(sorted({cpu for has in threads.values() for cpu in has}))
    wanted = allowed[0] if worker_id >= 0 and allowed else -1
    elsewhere = sum(has != allowed for has in threads.values()) if allowed else 0
    return Pinned(store_id, worker_id, pid, cpus, wanted, name, allowed, elsewhere)


def _print(found: list[Pinned], *, as_json: bool) -> int:
    if as_json:
        workers = [process for process in found if process.worker_id >= 0]
        others = [process for process in found if process.worker_id < 0]
        emit_json("nokv.pin.v1", {"workers": msgspec.to_builtins(workers), "others": msgspec.to_builtins(others)})
        return EXIT_FINE
    rows = [
        (
            one.store_id,
            one.worker_id if one.worker_id >= 0 else one.process,
            one.pid,
            ",".join(map(str, one.cpus)),
            ",".join(map(str, one.allowed)) or "-",
            ("ok" if one.right else one.remedy) if one.is_checked else "not checked: use the account of the node",
        )
        for one in found
    ]
    click.echo(table(("NODE", "WORKER", "PID", "CPUS", "WANTED", "NOTE"), rows))
    return EXIT_FINE
