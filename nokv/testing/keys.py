"""CURVE keys of a test cluster: one for each node and one for all clients."""

from pathlib import Path

from msgspec import Struct

from nokv.router.curve import CLIENTS_ALLOW, NODE_KEY, PEERS_ALLOW, allow, make_node_dir
from nokv.runtime.key_files import KeyPair, make_key_file, read_key_file

CLIENT_KEY = "client.key"


class ClusterKeys(Struct, frozen=True):
    """The key files of a cluster. `public[i]` is the public key of node i + 1 in Z85."""

    client: KeyPair
    client_file: Path
    node_dirs: tuple[Path, ...]
    public: tuple[str, ...]


def make_keys(folder: Path, nodes: int) -> ClusterKeys:
    """Create keys for `nodes` nodes and one client in `folder`, or use those of an earlier run."""
    dirs = tuple(folder / f"keys-{at}" for at in range(1, nodes + 1))
    client_file = folder / CLIENT_KEY
    if not client_file.exists():
        client = make_key_file(client_file)
        pairs = [make_node_dir(directory) for directory in dirs]
        for directory in dirs:
            allow(directory / CLIENTS_ALLOW, client.public.decode(), note="client")
            for pair in pairs:
                allow(directory / PEERS_ALLOW, pair.public.decode())
    pairs = [read_key_file(directory / NODE_KEY) for directory in dirs]
    return ClusterKeys(read_key_file(client_file), client_file, dirs, tuple(pair.public.decode() for pair in pairs))


def add_node(folder: Path, name: str, keys: ClusterKeys) -> tuple[Path, str]:
    """Create the key of another node. Returns the key directory and the public key.

    The other nodes accept the key for peer connections, and for client connections so that the node can ask to join.
    """
    directory = folder / f"keys-{name}"
    public = make_node_dir(directory).public.decode()
    allow(directory / CLIENTS_ALLOW, keys.client.public.decode(), note="client")
    for other in keys.node_dirs:
        allow(other / CLIENTS_ALLOW, public, note=name)
        allow(other / PEERS_ALLOW, public, note=name)
    return directory, public
