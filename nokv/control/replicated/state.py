"""The replicated state machine of group 0: timestamps, ids, stores, regions, the safe point, the data format and
the cluster records.

The state changes only by applied log entries, so it survives the loss of any minority of the voters. The state is
stored in the engine and kept in memory.

- `apply` is deterministic. The same commands give the same state and replies on every replica, so `apply` reads no
  clock, no setting and no leader hint.
- `apply` writes only to the open transaction of the engine. The caller writes the applied index to the same
  transaction.
- `tso_ahead`, `next_id` and `data_format` never decrease.
- A refused command is a reply, not an exception.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, assert_never

import msgspec

from nokv.control.leader.tso import TS_MAX
from nokv.control.replicated.allocator import FIRST_ID, IdAllocator
from nokv.control.replicated.data_format import outdated_fault
from nokv.control.replicated.directory import Directory, region_fault
from nokv.control.replicated.safe_point import HoldOutcome, SafePoint
from nokv.control.replicated.store_lifecycle import TRANSITIONS, event_fault, join_fault, store_with_nonce
from nokv.proto.control import (
    AdvanceCollection,
    AdvanceSafePoint,
    AllocIds,
    AllocIdsReply,
    ControlCommand,
    ExtendTsoWindow,
    HoldSafePoint,
    PutRegion,
    PutStore,
    StoreInfo,
)
from nokv.proto.errors import FormatTooLow, InvalidArgument, LimitExceeded, ServerIsBusy, StoreRefused
from nokv.proto.formats import FIRST_FORMAT, RaiseFormat
from nokv.proto.frame import encode_body
from nokv.proto.ids import StoreId, Ts
from nokv.proto.region import Region
from nokv.proto.replication.cluster_records import (
    RECORDS_BYTES_MAX,
    RECORDS_FORMAT,
    ChangeRecords,
    ClusterRecords,
    RecordsChanged,
)
from nokv.proto.stores import ChangeStore, RegisterStore, StoreRecord, StoreRefusalReason, StoreStart, StoreState
from nokv.region.route_table import tiling_fault
from nokv.storage.engine import ColumnFamily, Engine, Reader, decode_stored
from nokv.storage.keys import (
    CONTROL_FORMAT_KEY,
    CONTROL_NEXT_ID_KEY,
    CONTROL_RECORDS_KEY,
    CONTROL_REGION_PREFIX,
    CONTROL_SAFE_POINT_KEY,
    CONTROL_STORE_PREFIX,
    CONTROL_STORE_STATE_PREFIX,
    CONTROL_TSO_KEY,
    CONTROL_TSO_ORIGIN_KEY,
    CONTROL_TSO_RELEASE_KEY,
    control_region_key,
    control_store_key,
    control_store_state_key,
    decode_store_state_key,
    prefix_bounds,
)

Refusal = InvalidArgument | LimitExceeded | StoreRefused | FormatTooLow | ServerIsBusy
ControlReply = AllocIdsReply | HoldOutcome | StoreInfo | StoreRecord | RecordsChanged | bool | Refusal | None
"""The result of a command. ExtendTsoWindow, AdvanceSafePoint and AdvanceCollection return None. AllocIds returns
AllocIdsReply, and HoldSafePoint returns HoldOutcome. PutStore, PutRegion and RaiseFormat return whether anything has
changed. RegisterStore returns the store with its id, and ChangeStore returns the new state of the store.
ChangeRecords returns RecordsChanged. A Refusal means that the command had no effect."""


_META: Final = ColumnFamily.META
decode_command: Final[Callable[[bytes], ControlCommand]] = msgspec.msgpack.Decoder(ControlCommand).decode
"""Decodes the command of a CONTROL entry. Raises msgspec.DecodeError."""


class ControlSeedError(ValueError):
    """The given stores and regions cannot found a cluster. Nothing was changed."""


class ControlState:
    """The state of group 0 on this store."""

    def __init__(self, engine: Engine) -> None:
        """Load the state from the engine. An empty engine gives the empty state.

        Raises:
            CorruptionError: a record cannot be decoded.
        """
        self._engine: Final = engine

        # Copies of the records in the engine
        self.tso_ahead = Ts(0)
        """The highest `until` of all ExtendTsoWindow entries. `Oracle.lead` needs this value."""
        self.tso_origin = Ts(0)
        """The lowest timestamp of the cluster's history, or 0. See TsoReply."""
        self._release = (Ts(0), Ts(0))  # `until` and `unused_from` of the last released window
        self._ids = IdAllocator()
        self._stores: dict[StoreId, StoreInfo] = {}
        self._records: dict[StoreId, StoreRecord] = {}
        self.directory = Directory()
        """The list of all regions. `reload` replaces this object, so do not keep a reference."""
        self.safe_point = SafePoint()
        """The safe point with its holders, and the collection's timestamp."""
        self.unheld_safe_point = Ts(0)
        """What the safe point would be without holds. It is not stored, and no result of an entry depends on it."""
        self.data_format = FIRST_FORMAT
        """The data format of the cluster. See nokv.control.replicated.data_format."""
        self._cluster_records = ClusterRecords()
        self.reload()

    def reload(self) -> None:
        """Load the state again, after a snapshot was restored. Leader hints are lost.

        Raises:
            CorruptionError: a record cannot be decoded.
        """
        engine = self._engine
        tso_ahead = _read(int, engine, CONTROL_TSO_KEY, 0)
        next_id = _read(int, engine, CONTROL_NEXT_ID_KEY, FIRST_ID)
        assert tso_ahead >= self.tso_ahead and next_id >= self.next_id, "a snapshot is newer than what it replaces"
        self.tso_ahead = Ts(tso_ahead)
        self.tso_origin = Ts(_read(int, engine, CONTROL_TSO_ORIGIN_KEY, 0))
        self._release = _read(tuple[Ts, Ts], engine, CONTROL_TSO_RELEASE_KEY, (Ts(0), Ts(0)))
        self._ids = IdAllocator(next_id)
        self._stores = {store.id: store for store in read_stores(engine)}
        self._records = read_store_records(engine)
        self.directory = Directory(read_regions(engine))
        self.safe_point = _read(SafePoint, engine, CONTROL_SAFE_POINT_KEY, SafePoint())
        self.data_format = _read(int, engine, CONTROL_FORMAT_KEY, FIRST_FORMAT)
        self._cluster_records = _read(ClusterRecords, engine, CONTROL_RECORDS_KEY, ClusterRecords())

    @classmethod
    def seed(
        cls, engine: Engine, *, stores: Iterable[StoreInfo], regions: Sequence[Region], next_id: int = FIRST_ID
    ) -> ControlState:
        """Write the first state of a new cluster. All founding stores must use the same arguments.

        `next_id` is the first id to allocate. It is raised above all ids that the stores and regions use. REQUIRES:
        the engine has no state yet.

        Raises:
            ControlSeedError: the regions do not tile the key space, or a store or region is not valid.
        """
        founders = tuple(stores)
        fault = _seed_fault(founders, regions)
        if fault is not None:
            raise ControlSeedError(fault)
        state = cls(engine)
        assert not state._stores and not len(state.directory), "a cluster is founded once"
        state._ids = IdAllocator(max(next_id, FIRST_ID))
        state._put_int(CONTROL_NEXT_ID_KEY, state.next_id)
        for store in founders:
            state._put_store(store)
        state.directory = Directory(regions)
        for region in regions:
            state._put_region(region)
        return state

    # ---- questions --------------------------------------------------------------------------------------------------

    @property
    def tso_unused_from(self) -> Ts:
        """No timestamp at or above this one was issued. It is `tso_ahead`, unless the newest window was released.

        A release is valid only while its `until` equals `tso_ahead`. So a later window cancels the release just by
        raising `tso_ahead`, which works even in an older version of NoKV that does not know releases.
        """
        until, unused_from = self._release
        return unused_from if until == self.tso_ahead else self.tso_ahead

    @property
    def next_id(self) -> int:
        """The next id to be allocated."""
        return self._ids.next_id

    @property
    def records(self) -> ClusterRecords:
        """The cluster records. A change replaces the object."""
        return self._cluster_records

    def store(self, store_id: StoreId) -> StoreInfo | None:
        """The addresses of a store, or None if it is not registered or has left."""
        return self._stores.get(store_id)

    def stores(self) -> tuple[StoreInfo, ...]:
        """All stores that have not left, by id."""
        return tuple(self._stores[store_id] for store_id in sorted(self._stores))

    def store_record(self, store_id: StoreId) -> StoreRecord | None:
        """The state of a store, or None if no store has ever had this id."""
        record = self._records.get(store_id)
        return StoreRecord() if record is None and store_id in self._stores else record

    def store_records(self) -> dict[StoreId, StoreRecord]:
        """The states of all stores, including those that have left, by id."""
        ids = sorted({*self._stores, *self._records})
        return {store_id: self._records.get(store_id, StoreRecord()) for store_id in ids}

    def nonces(self) -> tuple[tuple[StoreId, bytes], ...]:
        """The nonces of the data directories of all stores, including those that have left, by id."""
        return tuple((id_, record.nonce) for id_, record in self.store_records().items() if record.nonce)

    def runs(self) -> dict[StoreId, StoreStart]:
        """The newest known start of each store."""
        return {id_: record.start for id_, record in self._records.items() if record.start.count}

    def removed_store_keys(self) -> tuple[str, ...]:
        """The CURVE keys of stores that have left, by id."""
        gone = (record.last for _id, record in sorted(self._records.items()))
        return tuple(store.server_key for store in gone if store is not None and store.server_key)

    # ---- changes ----------------------------------------------------------------------------------------------------

    def apply(self, command: ControlCommand) -> ControlReply:
        """Apply a committed command and return its result.

        A command may be applied twice. If AllocIds is applied twice, it allocates further ids, so some ids stay unused.
        All other commands have no second effect.
        """
        match command:
            case ExtendTsoWindow():
                return self._apply_tso_ahead(command)
            case AllocIds():
                return self._apply_alloc_ids(command)
            case PutStore():
                return self._apply_put_store(command)
            case RegisterStore():
                return self._apply_register(command)
            case ChangeStore():
                return self._apply_change_store(command)
            case PutRegion():
                return self._apply_put_region(command.region)
            case AdvanceSafePoint():
                return self._apply_advance(command)
            case HoldSafePoint():
                safe_point, outcome = self.safe_point.held(command)
                self._put_safe_point(safe_point)
                return outcome
            case AdvanceCollection():
                self._put_safe_point(self.safe_point.collecting(command))
                return None
            case RaiseFormat():
                return self._apply_raise_format(command)
            case ChangeRecords():
                return self._apply_change_records(command)
            case _:
                assert_never(command)

    def _apply_advance(self, command: AdvanceSafePoint) -> InvalidArgument | None:
        if not 0 <= command.target <= TS_MAX:
            return InvalidArgument("target", f"{command.target} is outside 0 to {TS_MAX}")
        self.unheld_safe_point = command.target
        self._put_safe_point(self.safe_point.advanced(command))
        return None

    def _apply_tso_ahead(self, command: ExtendTsoWindow) -> InvalidArgument | None:
        if not 0 < command.until <= TS_MAX:
            return InvalidArgument("until", f"{command.until} is outside 1 to {TS_MAX}")
        if not 0 <= command.unused_from <= command.until:
            return InvalidArgument("unused_from", f"{command.unused_from} is outside 0 to {command.until}")
        if self.tso_ahead < command.origin < command.until:
            self.tso_origin = command.origin
            self._put_int(CONTROL_TSO_ORIGIN_KEY, command.origin)
        if command.until > self.tso_ahead:
            self.tso_ahead = command.until
            self._put_int(CONTROL_TSO_KEY, command.until)
        if command.unused_from:
            self._release = (command.until, command.unused_from)
            self._engine.put(_META, CONTROL_TSO_RELEASE_KEY, encode_body(self._release))
        return None

    def _apply_alloc_ids(self, command: AllocIds) -> AllocIdsReply | Refusal:
        refusal = self._ids.refusal(command.count)
        if refusal is not None:
            return refusal
        reply = self._ids.take(command.count)
        self._put_int(CONTROL_NEXT_ID_KEY, self._ids.next_id)
        return reply

    def _apply_put_store(self, command: PutStore) -> bool | InvalidArgument:
        store = command.store
        fault = _store_fault(store)
        if fault is not None:
            return InvalidArgument("store", fault)
        record = self.store_record(store.id)
        if record is not None and record.state is StoreState.TOMBSTONE:
            return InvalidArgument("store", f"store {store.id} has left the cluster")
        before = record or StoreRecord()
        is_next = command.start.count > before.start.count
        after = msgspec.structs.replace(
            before,
            nonce=before.nonce or command.nonce,
            start=command.start if command.start.count else before.start,
            disk_reverted=before.disk_reverted and not is_next
            if command.disk_reverted is None
            else command.disk_reverted,
        )
        if after != before:
            self._put_record(store.id, after)
        if self._stores.get(store.id) == store:
            return after.nonce != before.nonce
        self._put_store(store)
        return True

    def _apply_register(self, command: RegisterStore) -> StoreInfo | Refusal:
        outdated = outdated_fault(command.store.id, known=command.known_format, cluster=self.data_format)
        if outdated is not None:
            return outdated
        known = store_with_nonce(command.nonce, self._records)
        if known is not None:
            left = StoreRefused(
                known, int(StoreRefusalReason.WRONG_STATE), f"this node was store {known}, which has left the cluster"
            )
            return self._stores.get(known, left)
        fault = _store_fault(msgspec.structs.replace(command.store, id=command.store.id or FIRST_ID))
        if fault is not None:
            return InvalidArgument("store", fault)
        refused = join_fault(command.store, command.nonce, self._stores, self._records)
        if refused is not None:
            return refused
        store = command.store
        if not store.id:
            store = msgspec.structs.replace(store, id=StoreId(self._ids.take(1).first))
            self._put_int(CONTROL_NEXT_ID_KEY, self._ids.next_id)
        self._put_store(store)
        self._put_record(store.id, StoreRecord(nonce=command.nonce))
        return store

    def _apply_change_store(self, command: ChangeStore) -> StoreRecord | Refusal:
        store_id = command.store_id
        record = self.store_record(command.store_id)
        refused = event_fault(store_id, command.event, record, self.directory)
        if refused is not None:
            return refused
        assert record is not None
        after = msgspec.structs.replace(record, state=TRANSITIONS[record.state, command.event])
        if after.state is StoreState.TOMBSTONE and store_id in self._stores:
            after = msgspec.structs.replace(after, last=self._stores.pop(store_id))
            self._engine.delete(_META, control_store_key(store_id))
        if after != record:
            self._put_record(store_id, after)
        return after

    def _apply_raise_format(self, command: RaiseFormat) -> bool | InvalidArgument:
        if command.data_format <= self.data_format:
            return False
        if unchecked := self._stores.keys() - command.stores:
            return InvalidArgument("stores", f"store {min(unchecked)} may not know data format {command.data_format}")
        self.data_format = command.data_format
        self._put_int(CONTROL_FORMAT_KEY, command.data_format)
        return True

    def _apply_change_records(self, command: ChangeRecords) -> RecordsChanged | Refusal:
        if self.data_format < RECORDS_FORMAT:
            return FormatTooLow(RECORDS_FORMAT)
        before = self._cluster_records
        if command.revision != before.revision:
            return ServerIsBusy("another change of the cluster records came first")
        after = before.changed(command.changes)
        if after.size_bytes > RECORDS_BYTES_MAX:
            return LimitExceeded("cluster_records_bytes", RECORDS_BYTES_MAX, after.size_bytes)
        if after.values != before.values:
            self._cluster_records = after
            self._engine.put(_META, CONTROL_RECORDS_KEY, encode_body(after))
        return RecordsChanged(self._cluster_records.revision)

    def _apply_put_region(self, region: Region) -> bool | InvalidArgument:
        fault = region_fault(region)
        if fault is not None:
            return InvalidArgument("region", fault)
        replaced = self.directory.put(region)
        if replaced is None:
            return False
        for gone in replaced:
            self._engine.delete(_META, control_region_key(gone.id))
        self._put_region(region)
        return True

    # ---- records ----------------------------------------------------------------------------------------------------

    def _put_store(self, store: StoreInfo) -> None:
        self._stores[store.id] = store
        self._engine.put(_META, control_store_key(store.id), encode_body(store))
        self._reserve(store.id)

    def _put_record(self, store_id: StoreId, record: StoreRecord) -> None:
        self._records[store_id] = record
        self._engine.put(_META, control_store_state_key(store_id), encode_body(record))

    def _put_region(self, region: Region) -> None:
        self._engine.put(_META, control_region_key(region.id), encode_body(region))
        self._reserve(max(region.id, *(peer.id for peer in region.peers)))

    def _put_safe_point(self, safe_point: SafePoint) -> None:
        if safe_point != self.safe_point:
            self.safe_point = safe_point
            self._engine.put(_META, CONTROL_SAFE_POINT_KEY, encode_body(safe_point))

    def _reserve(self, used_id: int) -> None:
        """Never allocate an id that is already in use, even if group 0 has not allocated it."""
        if self._ids.reserve(used_id):
            self._put_int(CONTROL_NEXT_ID_KEY, self._ids.next_id)

    def _put_int(self, key: bytes, value: int) -> None:
        self._engine.put(_META, key, encode_body(value))


# ---- stored records, also for readers without a ControlState --------------------------------------------------------


def read_stores(reader: Reader) -> tuple[StoreInfo, ...]:
    """The stored stores, by id.

    Raises:
        CorruptionError: a record cannot be decoded.
    """
    return tuple(
        _decode(StoreInfo, key, value) for key, value in reader.scan(_META, *prefix_bounds(CONTROL_STORE_PREFIX))
    )


def read_store_records(reader: Reader) -> dict[StoreId, StoreRecord]:
    """The stored states of stores.

    Raises:
        CorruptionError: a record cannot be decoded.
    """
    return {
        decode_store_state_key(key): _decode(StoreRecord, key, value)
        for key, value in reader.scan(_META, *prefix_bounds(CONTROL_STORE_STATE_PREFIX))
    }


def read_regions(reader: Reader) -> tuple[Region, ...]:
    """The stored regions, by id.

    Raises:
        CorruptionError: a record cannot be decoded.
    """
    return tuple(
        _decode(Region, key, value) for key, value in reader.scan(_META, *prefix_bounds(CONTROL_REGION_PREFIX))
    )


def _read[T](kind: type[T], reader: Reader, key: bytes, default: T) -> T:
    """The record at `key`, or `default` if there is none.

    Raises:
        CorruptionError: the record cannot be decoded.
    """
    value = reader.get(_META, key)
    return default if value is None else _decode(kind, key, value)


def _decode[T](kind: type[T], key: bytes, value: bytes) -> T:
    return decode_stored(value, kind, f"group 0 record {key!r}")


# ---- validation -----------------------------------------------------------------------------------------------------


def _store_fault(store: StoreInfo) -> str | None:
    if store.id < 1:
        return f"store id {store.id} is below 1"
    if not store.client_addr or not store.peer_addr:
        return f"store {store.id} lacks its client address or its peer address"
    return None


def _seed_fault(stores: Sequence[StoreInfo], regions: Sequence[Region]) -> str | None:
    """The reason why these stores and regions cannot found a cluster, or None if they can."""
    ids = [store.id for store in stores]
    if not ids or len(set(ids)) < len(ids):
        return "a store id occurs twice" if ids else "no store is listed"
    for store in stores:
        fault = _store_fault(store)
        if fault is not None:
            return fault
    for region in regions:
        fault = region_fault(region)
        if fault is not None:
            return f"region {region.id}: {fault}"
        strangers = [peer.store_id for peer in region.peers if peer.store_id not in ids]
        if strangers:
            return f"region {region.id} has a replica on store {strangers[0]}, which is not listed"
    peer_ids = [peer.id for region in regions for peer in region.peers]
    if len(set(peer_ids)) < len(peer_ids):
        return "a peer id occurs twice"
    return tiling_fault(regions)
