"""Users with keys and permissions in a test cluster.

with LocalCluster(curve=True) as cluster, Users(cluster) as users:
    with nokv.Client(users.add("shop", write=[b"shop/"])) as db:
        db.put(b"shop/open", b"yes")
"""

from collections.abc import Iterable
from typing import Final

import nokv
from nokv.runtime.key_files import KeyPair, make_key_file
from nokv.testing.cluster import LocalCluster

ADMIN: Final = "admin"
TIMEOUT_S: Final = 30.0


class Users:
    """Enables access control of a running cluster with CURVE. The cluster's client key becomes the user "admin"."""

    def __init__(self, cluster: LocalCluster) -> None:
        assert cluster.keys is not None, "users need CURVE"
        self.cluster: Final = cluster
        self.keys: Final[dict[str, KeyPair]] = {ADMIN: cluster.keys.client}
        self._files: Final = {ADMIN: cluster.keys.client_file}
        self.admin: Final = nokv.Client(cluster.url, timeout=TIMEOUT_S)

    def __enter__(self) -> Users:
        access = self.admin.access
        access.add_role(ADMIN, admin=True)
        access.add_user(ADMIN, keys=[self.keys[ADMIN].public.decode()], roles=[ADMIN])
        access.enable()
        return self

    def __exit__(self, *_exc: object) -> None:
        self.admin.close()

    def add(self, name: str, *, read: Iterable[bytes] = (), write: Iterable[bytes] = (), monitor: bool = False) -> str:
        """Create a user with a new key and a role of the same name. Returns its URL."""
        self._files[name] = self.cluster.data_root / f"user-{name}.key"
        self.keys[name] = make_key_file(self._files[name])
        self.admin.access.add_role(name, read=read, write=write, monitor=monitor)
        self.admin.access.add_user(name, keys=[self.keys[name].public.decode()], roles=[name])
        return self.url(name)

    def url(self, name: str) -> str:
        """The URL of the cluster with the key of a user."""
        return self.cluster.url.replace(str(self._files[ADMIN]), str(self._files[name]))
