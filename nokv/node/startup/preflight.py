"""Checks addresses and data before a node starts its processes, so that the command itself reports a problem.

- If a store's data are missing, its processes must not start: they would begin with empty data, and the store would
  forget what it has acknowledged. This can happen if a volume is not mounted or files were deleted. The supervisor
  repeats this check before every restart of a process.
- Data on a network file system cause a warning, not a refusal: some file servers work, as long as they respond.
- No file is created or changed here.
"""

import errno
import sysconfig
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import google_crc32c
import psutil

from nokv.config import (
    HTTP_AUTO,
    HTTP_OFF,
    NodeConfig,
    gateway_addresses,
    http_addr,
    is_loopback,
    parse_address,
    router_count,
)
from nokv.node.supervision.children import ChildSpec
from nokv.runtime import ports
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_PORT, EXIT_UNREACHABLE
from nokv.runtime.key_files import read_key_file
from nokv.runtime.process import ProcessRefused
from nokv.storage.crashes import record_crash
from nokv.storage.datadir import (
    MANIFEST_PART,
    DataDir,
    DataDirRefusedError,
    DirectoryKind,
    MissingDataError,
    inspect,
    missing_files,
    missing_text,
    start_obstacle,
)
from nokv.storage.engine import StorageError
from nokv.system import clocks, host

ADDRESS_TIMEOUT_S: Final = 60.0
"""Time that a machine that has just booted may need to get its addresses and to resolve host names."""
RETRY_S: Final = 1.0
NETWORK_FILE_SYSTEMS: Final = frozenset(
    {"9p", "afs", "beegfs", "ceph", "cifs", "glusterfs", "gpfs", "lustre", "ncpfs", "nfs", "nfs4", "orangefs", "pvfs2"}
    | {"afpfs", "smb3", "smbfs", "virtiofs", "webdav"}
    | {
        f"fuse.{name}"
        for name in (
            *("blobfuse", "blobfuse2", "ceph", "ceph-fuse", "curlftpfs", "davfs", "gcsfuse", "glusterfs", "goofys"),
            *("grpcfuse", "hdfs", "juicefs", "mfs", "mount-s3", "nfs", "rclone", "s3fs", "seaweedfs", "smbnetfs"),
            *("sshfs", "xrootdfs"),
        )
    }
)
"""File system types whose files are on another machine, or shared with the host of a virtual machine."""
SLOW_CHECKSUMS: Final = "google_crc32c runs in pure Python, so checksums are about 500 times slower"
_PERMANENT: Final = frozenset({errno.EADDRINUSE, errno.EACCES})
"""Errors that do not go away without an operator."""


def check_bind(config: NodeConfig) -> None:
    """Refuse addresses outside loopback if they have no access control.

    Raises:
        ProcessRefused: such an address lacks CURVE or a token, and `listen.insecure_bind` is not set (exit code 5).
    """
    if config.listen.insecure_bind:
        return
    http_host = http_addr(config).rpartition(":")[0]
    if http_host and not is_loopback(http_host) and not config.listen.http_token_file:
        raise ProcessRefused(
            f"listen.http {http_host} can be reached from outside and has no access control: "
            "use loopback, set listen.http_token_file, or give --insecure-bind if the network is trusted",
            EXIT_CONFIG,
        )
    if config.curve.dir:
        return
    for name in ("client", "peer"):
        host, _port = parse_address(f"listen.{name}", getattr(config.listen, name))
        if not is_loopback(host):
            raise ProcessRefused(
                f"listen.{name} {host} can be reached from outside, and there are no CURVE keys: "
                "give --curve-dir (see nokv-node keygen), or --insecure-bind if the network is trusted",
                EXIT_CONFIG,
            )


def check_gateway(config: NodeConfig) -> None:
    """Check the protection and the files of the Redis gateway, if the node has one.

    Raises:
        ProcessRefused, KeyFileError: the gateway could not start.
    """
    if not config.listen.redis:
        return
    from nokv.node.gateway.service import GatewayService  # a node without a gateway skips this import

    GatewayService.of_node(config)
    if config.redis.key_file:
        read_key_file(Path(config.redis.key_file))


def wait_for_ports(config: NodeConfig, *, log: Callable[[str], None], on_wait: Callable[[int], None]) -> None:
    """Like `check_ports`, but wait for addresses that this machine does not have yet. `on_wait` is called about every
    second with the monotonic time in milliseconds.

    Raises:
        ProcessRefused: see `check_ports`.
    """
    give_up_s = time.monotonic() + ADDRESS_TIMEOUT_S
    logged = False
    while True:
        try:
            check_ports(config)
            return
        except ProcessRefused as refused:
            if refused.exit_code == EXIT_PORT or time.monotonic() >= give_up_s:
                raise
            if not logged:
                log(f"{refused}: waiting for the address, at most {ADDRESS_TIMEOUT_S:.0f} s")
                logged = True
        on_wait(clocks.monotonic_ms())
        time.sleep(RETRY_S)


def check_ports(config: NodeConfig) -> None:
    """Try to bind each address. The routers bind them a moment later.

    Raises:
        ProcessRefused: the port is in use or not allowed (exit code 7), or the machine does not have the address, or
            not yet (exit code 4; a service manager then tries again).
    """
    names = ["client", "peer"]
    if config.listen.http not in (HTTP_AUTO, HTTP_OFF):
        # Only an explicit address is checked. If the default address is in use, the node runs without a status page.
        names.append("http")
    addresses = {f"listen.{name}": getattr(config.listen, name) for name in names} | gateway_addresses(config)
    for path, address in addresses.items():
        host, port = parse_address(path, address)
        try:
            ports.bind((host, port)).close()
        except OSError as error:
            raise _port_refusal(path, host, port, error) from error


@contextmanager
def claimed_ports(config: NodeConfig, *, log: Callable[[str], None]) -> Iterator[None]:
    """Reserve the ports that this node's routers share, so that no other node can use them during the block; see
    nokv.runtime.ports.

    Raises:
        ProcessRefused: see `check_ports`.
    """
    with ExitStack() as holders:
        if router_count(config) > 1:
            for name in ("client", "peer"):
                address = parse_address(f"listen.{name}", getattr(config.listen, name))
                try:
                    holder = holders.enter_context(ports.claim(address))
                except OSError as error:
                    raise _port_refusal(f"listen.{name}", *address, error) from error
                if not ports.can_share(address):
                    holder.close()
                    log(f"this system cannot reserve listen.{name}: do not start a second node with the same address")
        yield


def _port_refusal(path: str, host: str, port: int, error: OSError) -> ProcessRefused:
    why = _process_on(port) if error.errno == errno.EADDRINUSE else (error.strerror or str(error))
    code = EXIT_PORT if error.errno in _PERMANENT else EXIT_UNREACHABLE
    return ProcessRefused(f"{path} {host}:{port} cannot be used: {why}", code)


def warn_of_slow_checksums() -> list[str]:
    """A warning if the library for checksums lacks its C extension."""
    if google_crc32c.implementation == "python":
        return [f"{SLOW_CHECKSUMS}; install its C extension: {slow_checksums_remedy()}"]
    return []


def slow_checksums_remedy() -> str:
    """How to get the C extension of the library for checksums. It has no wheel for some builds of Python."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return "install NoKV for a Python with the GIL, because google-crc32c has no wheel for free-threaded Python"
    if "musl" in (sysconfig.get_config_var("HOST_GNU_TYPE") or ""):
        return "install NoKV on a system with glibc, such as Debian, because google-crc32c has no wheel for musl"
    return "python -m pip install --force-reinstall --only-binary=:all: google-crc32c"


def warn_of_network_file_systems(
    directories: Iterable[Path], mounts: Iterable[tuple[str, str]] | None = None
) -> list[str]:
    """A warning for each network file system that contains some of the directories.

    `mounts` has the mount point and type of the mounted file systems; by default those of this machine.
    """
    mounted = host.mounts() if mounts is None else list(mounts)
    found: dict[tuple[Path, str], Path] = {}
    for directory in directories:
        mount = host.mount_of(directory.resolve(), mounted)
        if mount is not None and mount[1] in NETWORK_FILE_SYSTEMS:
            found.setdefault(mount, directory)
    return [
        f"{directory} is on a network file system ({kind} at {point}): every write waits for its server, the "
        "node hangs while the server does not answer, and locks or memory maps may not protect the data. Use a local "
        "disk"
        for (point, kind), directory in found.items()
    ]


def _process_on(port: int) -> str:
    """The process that listens on a port, as far as this user may see it."""
    try:
        connections = psutil.net_connections(kind="tcp")
    except psutil.Error:
        return "in use"
    for connection in connections:
        if connection.status == psutil.CONN_LISTEN and connection.laddr and connection.laddr.port == port:
            if connection.pid is None:
                return "in use by a process of another user"
            try:
                name = psutil.Process(connection.pid).name()
            except psutil.Error:
                name = "unknown"
            return f"in use by {name} (pid {connection.pid})"
    return "in use"


def refuse_lost_control_plane(data: DataDir) -> None:
    """Refuse to start if workers have data and the manifest has none: the node would found a new cluster.

    Raises:
        MissingDataError: the data of the manifest are missing.
    """
    owner = data.owner()
    if owner is None:
        return
    stamp = inspect(data.path / MANIFEST_PART, DirectoryKind.MANIFEST)
    if stamp is None or not stamp.cluster_id:
        what = f"has data of store {owner.store_id} of cluster {owner.cluster_id}, but the records of its control plane"
        raise MissingDataError(data.path, missing_text(f"{what} ({MANIFEST_PART}/)"))


def refuse_missing(data: DataDir, children: Iterable[ChildSpec]) -> None:
    """Refuse to start if the data of a process are missing.

    Raises:
        MissingDataError: a process would not find its data.
    """
    for child in children:
        lacks = missing_data(data, child)
        if lacks:
            raise MissingDataError(data.path / child.part, lacks)


def count_crash(data: DataDir, child: ChildSpec) -> None:
    """Record a crash, so that repeated crashes start a check of the process's data file."""
    if child.part:
        record_crash(data.path / child.part / "lmdb")


def missing_data(data: DataDir, child: ChildSpec) -> str:
    """Why the process would not find its data now; "" if it would."""
    if not child.part:
        return ""
    displaced = data.displaced()
    path = data.path / child.part
    if displaced:
        return displaced
    try:
        stamp = inspect(path, DirectoryKind(child.kind))
        if stamp is None:
            return missing_text(f"the data in {path}")
        if not stamp.cluster_id:
            return ""
        return start_obstacle(path) if stamp.holds is DirectoryKind.WORKER else missing_files(path)
    except (DataDirRefusedError, StorageError) as error:
        return str(error)
