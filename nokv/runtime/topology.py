"""The topology file: a JSON document with the stores and regions of a new cluster, for nodes, clients and scripts.

Format (unknown fields are refused)::

    topology := {"cluster_id": int > 0, "stores": [store+], "regions": [region+]}
              | {"cluster_id": int > 0, "stores": [store+], "presplit": {"regions": int > 0?, "replicas": int?}?}
    store    := {"id", "client": "host:port", "peer": "host:port", "http"?: "host:port", "server_key"?: Z85 text,
                 "labels"?: {"zone"?: text, "rack"?: text, "host"?: text}}
    region   := {"id", "start", "end", "epoch"?: {"version", "conf_ver"}, "peers": [peer+], "leader"?: store id}
    peer     := {"store": store id, "peer": peer id, "role"?: "voter" | "learner"}
    key      := plain text, or "hex:" and hexadecimal digits; "" = unbounded

- Without `regions` and `presplit`, the cluster begins with one region.
- The regions cover every key exactly once. Ids are unique and above 0. Every peer's store is listed. A leader is a
  voter of its region.
- Once a store has started, its own data determine regions and members. The file then supplies only the address of each
  store, until that store announces a new address.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.control import StoreInfo
from nokv.proto.ids import ClusterId, PeerId, RegionId, StoreId
from nokv.proto.key_text import HEX, key_text
from nokv.proto.labels import NO_LABELS, Labels, label_fault
from nokv.proto.region import FIRST_EPOCH, KEY_BYTES_MAX, Peer, PeerRole, Region, RegionEpoch
from nokv.proto.stores import ipv6_host
from nokv.region.spread import Spread
from nokv.runtime.text_files import NotTextError, decode_text
lazy from nokv.region.presplit import REGIONS_MAX as PRESPLIT_MAX
lazy from nokv.region.presplit import split_ranges

REPLICAS_DEFAULT: Final = 3
"""Voters of a presplit region if there are enough stores. Three is the smallest number that survives a loss."""
REGIONS_MAX: Final = 65_536
"""Maximum number of regions in a file. The limit is far above what one store can serve, and bounds the work for an
invalid file."""
SERVER_KEY_CHARS: Final = 40
"""Characters of a CURVE public key in Z85."""


class TopologyError(ValueError):
    """The file is not a valid topology. `where` names the place, such as "regions[2].peers[0]"."""

    def __init__(self, where: str, reason: str) -> None:
        super().__init__(f"{where}: {reason}" if where else reason)
        self.where = where
        self.reason = reason


class Topology(Struct, frozen=True):
    """A checked topology. The regions are in key order."""

    cluster_id: ClusterId
    stores: tuple[StoreInfo, ...]
    regions: tuple[Region, ...]
    leaders: dict[RegionId, StoreId] = {}
    """For each region, the store that starts the first election. Regions that are not listed elect a leader after the
    usual timeout."""
    labels: dict[StoreId, Labels] = {}
    """The labels of the stores that have some."""

    def store(self, store_id: StoreId) -> StoreInfo | None:
        """The store with this id; None if it is not listed."""
        for store in self.stores:
            if store.id == store_id:
                return store
        return None

    def next_id(self) -> int:
        """The first id above all ids of stores, regions and replicas. Group 0 assigns ids from there on."""
        ids: list[int] = [store.id for store in self.stores]
        ids += [region.id for region in self.regions]
        ids += [peer.id for region in self.regions for peer in region.peers]
        return max(ids) + 1


# ---- the document ---------------------------------------------------------------------------------------------------


class _Labels(Struct, frozen=True, forbid_unknown_fields=True):
    zone: str = ""
    rack: str = ""
    host: str = ""


class _Store(Struct, frozen=True, forbid_unknown_fields=True):
    id: int
    client: str
    peer: str
    http: str = ""
    server_key: str = ""
    labels: _Labels = _Labels()


class _Epoch(Struct, frozen=True, forbid_unknown_fields=True):
    version: int
    conf_ver: int


class _Peer(Struct, frozen=True, forbid_unknown_fields=True):
    store: int
    peer: int
    role: str = "voter"


class _Region(Struct, frozen=True, forbid_unknown_fields=True):
    id: int
    start: str
    end: str
    peers: list[_Peer]
    epoch: _Epoch = _Epoch(FIRST_EPOCH.version, FIRST_EPOCH.conf_ver)
    leader: int = 0


class _Presplit(Struct, frozen=True, forbid_unknown_fields=True):
    regions: int = 1
    replicas: int = 0


class _Document(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    cluster_id: int
    stores: list[_Store]
    regions: list[_Region] | None = None
    presplit: _Presplit | None = None


def parse(data: bytes | str) -> Topology:
    """Parse and check the content of a topology file.

    Raises:
        TopologyError: describes the first error.
    """
    try:
        text = decode_text(data) if isinstance(data, bytes) else data
    except NotTextError as error:
        raise TopologyError("", str(error)) from error
    try:
        document = msgspec.json.decode(text, type=_Document)
    except msgspec.ValidationError as error:
        text = str(error)
        reason, _, where = text.rpartition(" - at `$")
        raise TopologyError(where.rstrip("`").lstrip("."), reason or text) from error
    except msgspec.DecodeError as error:
        raise TopologyError("", f"not JSON: {error}") from error
    _require(0 < document.cluster_id < 1 << 63, "cluster_id", f"{document.cluster_id} is outside 1 to 2**63 - 1")
    stores = _stores(document.stores)
    labels = _labels(document.stores)
    if document.regions is None:
        return _from_presplit(ClusterId(document.cluster_id), stores, labels, document.presplit or _Presplit())
    _require(document.presplit is None, "presplit", "regions is given too: give only one of the two")
    return msgspec.structs.replace(
        _from_regions(ClusterId(document.cluster_id), stores, document.regions), labels=labels
    )


def encode(topology: Topology) -> bytes:
    """The topology as a readable file, with all regions. `parse` restores it."""
    document = {
        "cluster_id": topology.cluster_id,
        "stores": [_store_fields(store, topology.labels.get(store.id, NO_LABELS)) for store in topology.stores],
        "regions": [_region_fields(region, topology.leaders.get(region.id)) for region in topology.regions],
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"


def presplit(
    cluster_id: ClusterId,
    stores: tuple[StoreInfo, ...],
    *,
    regions: int,
    replicas: int = REPLICAS_DEFAULT,
    labels: Mapping[StoreId, Labels] | None = None,
) -> Topology:
    """The topology of a new cluster with `regions` regions. Each has `replicas` voters, or fewer if there are fewer
    stores.

    Replicas and first leaders are distributed evenly, in order of the store ids, as far as the spread over the failure
    domains in `labels` allows. Regions have the ids 1 to `regions`, and peer ids follow them.
    """
    assert 0 < regions <= PRESPLIT_MAX
    assert replicas > 0
    store_ids = sorted(store.id for store in stores)
    replicas = min(replicas, len(store_ids))
    made: list[Region] = []
    leaders: dict[RegionId, StoreId] = {}
    peer_id = regions + 1
    labelled = {store_id: one for store_id, one in (labels or {}).items() if one}
    spread = Spread(labelled)
    held = Counter[StoreId]()
    for at, (start, end) in enumerate(split_ranges(regions)):
        first, *others = (store_ids[(at + offset) % len(store_ids)] for offset in range(len(store_ids)))
        if spread:
            others = spread.choose([first], sorted(others, key=held.__getitem__), replicas - 1)
        chosen = [first, *others[: replicas - 1]]
        held.update(chosen)
        leaders[RegionId(at + 1)] = chosen[0]
        peers = []
        for store_id in sorted(chosen):
            peers.append(Peer(PeerId(peer_id), store_id))
            peer_id += 1
        made.append(Region(RegionId(at + 1), start, end, FIRST_EPOCH, tuple(peers)))
    return Topology(cluster_id, tuple(sorted(stores, key=lambda store: store.id)), tuple(made), leaders, labelled)


def with_listed_addresses(members: Sequence[StoreInfo], listed: Sequence[StoreInfo]) -> tuple[StoreInfo, ...]:
    """The members, with the addresses of the topology file if it lists them."""
    by_id = {store.id: store for store in listed}
    return tuple(by_id.get(member.id, member) for member in members)


def absent_founders(text: str, topology: Topology | None) -> tuple[StoreId, ...]:
    """Parse `node.found_without`: the stores for which a new cluster does not wait.

    Raises:
        TopologyError: a store is not in the topology, or the remaining stores are not a majority.
    """
    if not text:
        return ()
    if topology is None:
        raise TopologyError("", "only a node with a topology file waits for other stores: remove this setting")
    listed = {str(store.id): store.id for store in topology.stores}
    names = {name.strip() for name in text.split(",")}
    for name in sorted(names):
        _require(name in listed, "", f"{name!r} is none of the store ids in the topology file: {', '.join(listed)}")
    left = len(listed) - len(names)
    _require(2 * left > len(listed), "", f"{left} of {len(listed)} stores are no majority, and cannot elect a leader")
    return tuple(sorted(listed[name] for name in names))


def parse_key(where: str, text: str) -> bytes:
    """Parse the start or end key of a region: the inverse of `key_text`.

    Raises:
        TopologyError: invalid hexadecimal digits, or a key that is too long.
    """
    if text.startswith(HEX):
        try:
            key = bytes.fromhex(text.removeprefix(HEX))
        except ValueError:
            raise TopologyError(
                where, f"{text!r:.80} is invalid: write pairs of hexadecimal digits after hex:"
            ) from None
    else:
        key = text.encode()
    _require(len(key) <= KEY_BYTES_MAX, where, f"the key has {len(key)} bytes, and the limit is {KEY_BYTES_MAX}")
    return key


# ---- checks ---------------------------------------------------------------------------------------------------------


def _require(holds: bool, where: str, reason: str) -> None:
    if not holds:
        raise TopologyError(where, reason)


def _stores(listed: list[_Store]) -> tuple[StoreInfo, ...]:
    _require(bool(listed), "stores", "the list is empty: add a store")
    ids: dict[int, str] = {}
    addresses: dict[str, str] = {}
    stores = []
    for at, store in enumerate(listed):
        where = f"stores[{at}]"
        _require(store.id > 0, f"{where}.id", f"{store.id} is below 1")
        _require(store.id not in ids, f"{where}.id", f"id {store.id} is already used by {ids.get(store.id)}")
        ids[store.id] = where
        for name, address in (("client", store.client), ("peer", store.peer), ("http", store.http)):
            place = f"{where}.{name}"
            if not address and name == "http":
                continue
            _check_address(place, address)
            _require(address not in addresses, place, f"{address} is already used by {addresses.get(address)}")
            addresses[address] = place
        _require(
            len(store.server_key) in (0, SERVER_KEY_CHARS),
            f"{where}.server_key",
            f"the public key has {len(store.server_key)} characters instead of {SERVER_KEY_CHARS}",
        )
        stores.append(StoreInfo(StoreId(store.id), store.client, store.peer, store.http, store.server_key))
    return tuple(sorted(stores, key=lambda store: store.id))


def _labels(listed: list[_Store]) -> dict[StoreId, Labels]:
    found = {StoreId(store.id): Labels(**msgspec.structs.asdict(store.labels)) for store in listed}
    for at, labels in enumerate(found.values()):
        for name, value in labels.given().items():
            fault = label_fault(value)
            _require(not fault, f"stores[{at}].labels.{name}", fault)
    return {store_id: labels for store_id, labels in found.items() if labels}


def _check_address(where: str, address: str) -> None:
    host, _, port = address.rpartition(":")
    is_host = bool(ipv6_host(host) if ":" in host else host)
    _require(is_host, where, f"{address!r} is not host:port")
    valid = port.isascii() and port.isdigit() and 0 < int(port) < 65536
    _require(valid, where, f"{address!r} has an invalid port: use 1 to 65535")


def _from_presplit(
    cluster_id: ClusterId, stores: tuple[StoreInfo, ...], labels: Mapping[StoreId, Labels], wanted: _Presplit
) -> Topology:
    _require(0 < wanted.regions <= PRESPLIT_MAX, "presplit.regions", f"{wanted.regions} is outside 1 to {PRESPLIT_MAX}")
    _require(wanted.replicas >= 0, "presplit.replicas", f"{wanted.replicas} is negative")
    _require(
        wanted.replicas <= len(stores),
        "presplit.replicas",
        f"{wanted.replicas} replicas need as many stores, there are {len(stores)}",
    )
    return presplit(
        cluster_id, stores, regions=wanted.regions, replicas=wanted.replicas or REPLICAS_DEFAULT, labels=labels
    )


def _from_regions(cluster_id: ClusterId, stores: tuple[StoreInfo, ...], listed: list[_Region]) -> Topology:
    _require(bool(listed), "regions", "the list is empty: add a region")
    _require(len(listed) <= REGIONS_MAX, "regions", f"{len(listed)} regions are listed, and the limit is {REGIONS_MAX}")
    store_ids = {store.id for store in stores}
    region_ids: dict[int, str] = {}
    peer_ids: dict[int, str] = {}
    regions: list[tuple[Region, str]] = []
    leaders: dict[RegionId, StoreId] = {}
    for at, entry in enumerate(listed):
        where = f"regions[{at}]"
        _require(entry.id > 0, f"{where}.id", f"{entry.id} is below 1")
        used_by = region_ids.get(entry.id)
        _require(used_by is None, f"{where}.id", f"id {entry.id} is already used by {used_by}")
        region_ids[entry.id] = where
        region = Region(
            RegionId(entry.id),
            parse_key(f"{where}.start", entry.start),
            parse_key(f"{where}.end", entry.end),
            _epoch(f"{where}.epoch", entry.epoch),
            _peers(where, entry.peers, store_ids, peer_ids),
        )
        empty = bool(region.end) and region.end <= region.start
        _require(not empty, f"{where}.end", 'the range is empty: set end above start, or to "" for no bound')
        if entry.leader:
            leaders[region.id] = _leader(f"{where}.leader", StoreId(entry.leader), region, store_ids)
        regions.append((region, where))
    return Topology(cluster_id, stores, _tiling(regions), leaders)


def _epoch(where: str, epoch: _Epoch) -> RegionEpoch:
    reason = f"version {epoch.version} or conf_ver {epoch.conf_ver} is below 1"
    _require(epoch.version > 0 and epoch.conf_ver > 0, where, reason)
    return RegionEpoch(epoch.version, epoch.conf_ver)


def _peers(where: str, listed: list[_Peer], store_ids: set[StoreId], peer_ids: dict[int, str]) -> tuple[Peer, ...]:
    _require(bool(listed), f"{where}.peers", "the list is empty: add a replica")
    peers: list[Peer] = []
    for at, entry in enumerate(listed):
        place = f"{where}.peers[{at}]"
        _require(entry.store > 0 and entry.peer > 0, place, f"store {entry.store} or peer {entry.peer} is below 1")
        _require(entry.store in store_ids, f"{place}.store", f"store {entry.store} is not listed under stores")
        used_by = peer_ids.get(entry.peer)
        _require(used_by is None, f"{place}.peer", f"id {entry.peer} is already used by {used_by}")
        twice = any(entry.store == peer.store_id for peer in peers)
        _require(not twice, f"{place}.store", f"store {entry.store} has a replica of this region already")
        _require(entry.role in ("voter", "learner"), f"{place}.role", f"{entry.role!r} is neither voter nor learner")
        peer_ids[entry.peer] = place
        role = PeerRole.VOTER if entry.role == "voter" else PeerRole.LEARNER
        peers.append(Peer(PeerId(entry.peer), StoreId(entry.store), role))
    _require(any(peer.role is PeerRole.VOTER for peer in peers), f"{where}.peers", "no replica is a voter")
    return tuple(peers)


def _leader(where: str, store_id: StoreId, region: Region, store_ids: set[StoreId]) -> StoreId:
    _require(store_id in store_ids, where, f"store {store_id} is not listed under stores")
    peer = region.peer_on(store_id)
    if peer is None or peer.role is not PeerRole.VOTER:
        raise TopologyError(where, f"store {store_id} has no voter of region {region.id}")
    return store_id


def _tiling(regions: list[tuple[Region, str]]) -> tuple[Region, ...]:
    """The regions in key order. Each must begin where the one before ends."""
    ordered = sorted(regions, key=lambda pair: pair[0].start)
    first, first_where = ordered[0]
    _require(not first.start, f"{first_where}.start", f"no region covers the keys below {key_text(first.start)!r}")
    for (left, left_where), (right, right_where) in pairwise(ordered):
        overlaps = not left.end or left.end > right.start
        _require(not overlaps, f"{right_where}.start", f"region {right.id} overlaps region {left.id} ({left_where})")
        gap = f"no region between {key_text(left.end)!r} and {key_text(right.start)!r}"
        _require(left.end == right.start, f"{right_where}.start", gap)
    last, last_where = ordered[-1]
    _require(not last.end, f"{last_where}.end", f"no region covers the keys from {key_text(last.end)!r} on")
    return tuple(region for region, _ in ordered)


def _store_fields(store: StoreInfo, labels: Labels) -> dict[str, object]:
    fields: dict[str, object] = {"id": store.id, "client": store.client_addr, "peer": store.peer_addr}
    if store.http_addr:
        fields["http"] = store.http_addr
    if store.server_key:
        fields["server_key"] = store.server_key
    if labels:
        fields["labels"] = labels.given()
    return fields


def _region_fields(region: Region, leader: StoreId | None) -> dict[str, object]:
    peers: list[dict[str, object]] = []
    for peer in region.peers:
        entry: dict[str, object] = {"store": peer.store_id, "peer": peer.id}
        if peer.role is PeerRole.LEARNER:
            entry["role"] = "learner"
        peers.append(entry)
    fields: dict[str, object] = {
        "id": region.id,
        "start": key_text(region.start),
        "end": key_text(region.end),
        "epoch": {"version": region.epoch.version, "conf_ver": region.epoch.conf_ver},
        "peers": peers,
    }
    if leader is not None:
        fields["leader"] = leader
    return fields
