"""The table: the methods that a program calls.

On a client, each write is a transaction of its own, which is repeated after a conflict. On a transaction, a write is a
part of this transaction.
"""

from collections.abc import Callable, Iterable, Mapping, MutableSequence, MutableSet, Sequence, ValuesView
from datetime import datetime, timedelta
from functools import partial
from typing import Final, Literal, Self, cast, overload

from msgspec import UNSET, UnsetType

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import Decode, let_others_run
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.space_calls import AsyncReadable, AsyncSpaceCalls, AsyncView
from nokv.client._async.transactions.attempts import AsyncAttempts
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.twins.watch import AsyncWatch
from nokv.client.errors import PermissionDeniedError, UsageError
from nokv.client.hooks import observed
from nokv.client.limits import Duration, Isolation, checked_ttl
from nokv.client.results import Change
from nokv.client.spaces.bounds import Bounds as KeyBounds
from nokv.client.spaces.codecs import Codec, OnCodecError, codec_error_handler
from nokv.proto.ids import Ts, physical_ms
from nokv.tables import values
from nokv.tables._async import catalog, definitions, migration
from nokv.tables._async.batches import Steps
from nokv.tables._async.check import check
from nokv.tables._async.drops import drop
from nokv.tables._async.samples import check_types
from nokv.tables._async.selection import AsyncSelection
from nokv.tables._async.selection_jobs import Forget, list_jobs
from nokv.tables._async.trials import plan, retire
from nokv.tables._async.walks import Target
from nokv.tables._async.writes import PART_RECORDS, expiry_of, try_insert, write
from nokv.tables.bounds import Bounds, Row, listed_keys
from nokv.tables.changes import Guess, Mode
from nokv.tables.definition import IndexState, checked_name
from nokv.tables.errors import RecordError, TableError
from nokv.tables.indexes import Index
from nokv.tables.placement import RecordPlace
from nokv.tables.records.codec import Captured, NewRecord
from nokv.tables.records.versions import Migrations
from nokv.tables.results import UNCHANGED, BuildProgress, CheckReport, TableJob, TablePlan, Unchanged
from nokv.tables.schema import Schema, UnknownFields
from nokv.tables.visits import changed_in, check_function

CONTAINERS: Final[tuple[type, ...]] = (list, tuple, frozenset, MutableSequence, MutableSet, ValuesView)
"""Iterables that already hold all their records, in contrast to generators."""


@observed(
    "_target",
    lambda self, call: ("table", self.name, call),
    on=None,
    find=None,
    scan=None,
    watch=None,
    partition_key=None,
)
class AsyncTable[K, R](AsyncView):
    """Records of the type R with primary keys of the type K, and their indexes::

        users = nokv.AsyncTable[int, User](
            db, "users", nokv.Json(User), key="id", indexes={"email": nokv.Index("email", unique=True)}
        )
        await users.create()
        await users.insert(User(1, "ada@example.com"))
        ada = await users.find("email", "ada@example.com").first()

    The constructor sends nothing. Reuse the object, because it caches its checks of the stored definition.

    Args:
        target: the client, transaction or snapshot that executes the calls. See also `on`.
        name: 1 to 64 ASCII letters, digits, `_`, `.` and `-`.
        codec: the codec of the records.
        key: the field of the primary key. With several fields, the key is a tuple.
        indexes: the indexes by their names. They take effect with `create`.
        migrations: for each version from 2, the function or `Migration` that converts a stored record of the version
            before it. Old records are converted when they are read. See `migrate`.
        version: needed only when all migrations have been removed. The default is the version of the last migration, or
            1.
        unknown_fields: what a write does with stored fields that the record type lacks. "keep": keep them, and log
            their names once. "drop": replace the whole record.

    Raises:
        UsageError: a name is invalid, or the record type lacks a field.
        TypeError: an argument has the wrong type.
    """

    _target: Target

    def __init__(
        self,
        target: AsyncReadable,
        name: str,
        codec: Codec[R],
        *,
        key: str | Sequence[str],
        indexes: Mapping[str, Index[R]] | None = None,
        migrations: Migrations | None = None,
        version: int | None = None,
        unknown_fields: UnknownFields = "keep",
    ) -> None:
        super().__init__(_checked_target(target))
        self._schema = Schema[K, R](
            name, codec, key, indexes or {}, migrations or {}, version=version, unknown_fields=unknown_fields
        )
        self.name = name

    def __repr__(self) -> str:
        return f'<{type(self).__name__} "{self.name}" of {self._target!r}>'

    def on(self, target: AsyncReadable) -> Self:
        """The same table on a transaction, a snapshot or another client. Raises TypeError for other objects.

        With its own client, the result may also write while a transaction is open. Such a write is committed at once.
        """
        if type(self) is not AsyncTable:  # a subclass may have slots, or its own way to be copied
            return super().on(_checked_target(target))
        twin = object.__new__(type(self))
        is_separate = target is self._target or type(target) is not type(self._target)
        twin.__dict__ = {**self.__dict__, "_target": _checked_target(target), "_is_separate": is_separate}
        return twin

    # ---- definition -------------------------------------------------------------------------------------------------

    async def create(
        self,
        *,
        on_progress: Callable[[BuildProgress], object] | None = None,
        restore_dropped: bool = False,
        require_unique: bool = True,
        require_compatible: bool = False,
    ) -> None:
        """Create the table if it does not exist, and add and build the declared indexes that it lacks.

        The first call of a release reads all records, unless `plan` has done that. It refuses the release if a record
        would silently get another value, or if a lookup would miss a record.

        Other programs may use the table meanwhile, and may call this method too. After an error or a crash, call it
        again to continue. It never removes an index that was ready before.

        Args:
            on_progress: called after each batch of a build.
            restore_dropped: also add the declared indexes that another `Table` object has dropped.
            require_unique: return only if all declared unique indexes are enforced. A dropped unique index without a
                function is built again. With False, a unique index may stay dropped, or wait for `migrate`. A user who
                may only read starts in any case.
            require_compatible: refuse a new release if its `plan` has failed records, or an obstacle that stops the
                release that has called `create` last.

        Raises:
            TableError: the stored table or an index of the same name is different, a unique index is not enforced,
                or the release would give wrong results.
            UsageError: the record type lacks a field of a new index, or the index does not support its type.
            UniqueError, RecordError, LimitError: a record cannot get its entry. The new indexes are removed again.
            NokvError: a request has failed.
        """
        schema = self._schema
        needs_unique = require_unique is not False
        restored = schema.restored(everything=restore_dropped, unique=needs_unique)
        with self._steps("create") as steps:
            create = partial(catalog.create, steps, schema, on_progress, is_strict=require_compatible)
            try:
                await create(restored, needs_unique=needs_unique)
            except PermissionDeniedError:
                # A user who cannot write adds no duplicates, so a unique index may stay dropped.
                requested = schema.restored(everything=restore_dropped, unique=False)
                if requested == restored:
                    raise
                await create(requested, needs_unique=False)
                return
            schema.dropped_here.difference_update(restored)

    async def plan(self) -> TablePlan:
        """Try this release on all records, and report what `create` and `migrate` would do.

        It changes no record or index. If the user may write, it stores a pass, so that `create` need not read the
        records again.
        """
        db = self._client("plan")
        try:
            return await plan(db, self._schema)
        except (TableError, UsageError) as error:
            return TablePlan(self.name, refusals=(str(error),))

    async def migrate(self, *, on_progress: Callable[[BuildProgress], object] | None = None) -> None:
        """Raise the version of the table to that of the last migration, and write all older records again.

        Call it when no older program runs any more, because older programs cannot use the table afterwards. Programs of
        this version may use the table meanwhile. After an error or a crash, call it again to continue.

        Args:
            on_progress: called after each batch, including the batches that build indexes which have waited for this
                version.

        Raises:
            RecordError: a record cannot be converted. Correct the migration, or replace or delete the record.
            NokvError: as for `create`.
        """
        with self._steps("migrate") as steps:
            await migration.migrate(steps, self._schema, on_progress)

    async def retire_other_releases(self) -> None:
        """Record that no program with another record type runs any more, until such a program calls `create` again.

        `plan` then ignores these releases, and a write may erase the fields that only they have. Their validators
        no longer refuse this release. Raises TableError.
        """
        await (
            self._client("retire_other_releases").attempts(isolation="snapshot").run(retire, self._schema, of_all=True)
        )

    async def index_states(self) -> dict[str, IndexState]:
        """The stored indexes, each "building", "ready" or "dropping". Raises TableError if there is no table."""
        layout = self._schema.layout
        definition = layout.usable(await self._target.get(layout.definition))
        return {name: index.state for name, index in definition.indexes.items()}

    async def drop_index(self, name: str) -> bool:
        """Remove an index and its entries. Returns whether it existed. After an error, call it again to continue."""
        self._schema.dropped_here.add(checked_name("an index", name))
        with self._steps("drop_index") as steps:
            return await drop(steps, self._schema.layout, name)

    async def drop(self) -> bool:
        """Remove the table with all records. Returns whether it existed. After an error, call it again to continue."""
        with self._steps("drop") as steps:
            return await drop(steps, self._schema.layout, None)

    async def check(self) -> CheckReport:
        """Compare the indexes with the records, in one snapshot. This reads the whole table and changes nothing.

        Raises:
            UsageError: this is a table on a transaction.
            TableError: the table does not exist.
        """
        if isinstance(self._target, AsyncSnapshot):
            return await check(self._target, self._schema.layout, self._schema)
        async with self._client("check").snapshot() as snapshot:
            return await check(snapshot, self._schema.layout, self._schema)

    def partition_key(self, value: object) -> bytes:
        """The stored key at which a partition begins, for example to split a region there. This sends nothing.

        It is the prefix of the records whose primary keys begin with `value`, and of their entries in local indexes.

        Raises:
            TypeError, CodecError: the first field of the primary key cannot have this value.
        """
        self._schema.key_order.checked_types(0, value)
        return self._schema.layout.records + values.encode((value,))

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def get(self, key: K, *, for_update: bool = False, isolation: Isolation | None = None) -> R | None:
        """The record with a primary key, or None. The options are those of a transaction's `get`.

        Raises:
            TableError: the table does not exist, or has another key, codec or version.
            TypeError: the key has the wrong type.
            RecordError: the record cannot be decoded.
            NokvError: a request has failed.
        """
        schema = self._schema
        primary = schema.key.encode(key)
        stored = schema.layout.records + primary
        raw = (await self._read({stored: key}, for_update=for_update, isolation=isolation)).get(stored)
        return None if raw is None else schema.records.typed(primary, raw)

    async def get_many(
        self,
        keys: Iterable[K],
        *,
        for_update: bool = False,
        isolation: Isolation | None = None,
        errors: OnCodecError = "strict",
    ) -> dict[K, R]:
        """Records by their primary keys, from one snapshot. Keys without a record are missing. See `get` and `find`."""
        on_error = codec_error_handler(errors)
        prefix = self._schema.layout.records
        wanted = {prefix + self._schema.key.encode(key): key for key in listed_keys(keys)}
        if len(set(wanted.values())) < len(wanted):
            raise UsageError(
                "two keys have the same local time in the hour that repeats, so a dict cannot hold both: "
                "convert the times to UTC"
            )
        records = {}
        for stored, raw in (await self._read(wanted, for_update=for_update, isolation=isolation)).items():
            try:
                records[wanted[stored]] = self._schema.records.typed(stored[len(prefix) :], raw)
            except RecordError as error:
                on_error(error)
        return records

    async def ttl(self, key: K) -> float | None:
        """Seconds until a record expires.

        Returns None if the record never expires, and 0.0 if there is no such record. Raises as `get` does.

        A transaction or a snapshot counts from its timestamp.
        """
        target = self._target
        stored = self._records().raw_key(key)
        if isinstance(target, AsyncClient):
            left = await target.ttl(stored)
        elif (expiry := await expiry_of(target, stored)) is None:
            left = 0.0
        else:
            ts = target.start_ts if isinstance(target, AsyncTxn) else target.ts
            left = (expiry.at_ms - physical_ms(Ts(ts))) / 1000 if expiry.at_ms else expiry.ttl
        if left == 0 or self._schema.cache.accepted is None:
            await self._read({stored: key})
        return left

    def find(
        self,
        index: str,
        /,
        *equal: object,
        prefix: str | bytes | None = None,
        start: object = None,
        end: object = None,
        reverse: bool = False,
        errors: OnCodecError = "strict",
    ) -> AsyncSelection[R]:
        """The records whose first fields in an index have the values `equal`, in the order of the index.

        Records with the same value are in the order of their primary keys. `nokv.AnyOf` gives a field several values.

        Args:
            prefix: the next field begins with this text or these bytes.
            start, end: `start <= next field < end`, and the field has the type of the bound. A tuple stands for
                several fields.
            reverse: in the opposite order.
            errors: what to do with a record that cannot be decoded. "strict": raise RecordError. "ignore": leave it
                out. A function: call it with the error, and leave the record out.

        Raises:
            UsageError, TypeError, CodecError: an argument is invalid.
        """
        name = index or checked_name("an index", index)
        bounds = Bounds(equal, prefix, start, end)
        return AsyncSelection(
            self._target, self._schema, name, bounds, reverse=reverse, errors=errors, check_write=self._check_write
        )

    def scan(
        self,
        *equal: object,
        prefix: str | bytes | None = None,
        start: object = None,
        end: object = None,
        reverse: bool = False,
        errors: OnCodecError = "strict",
    ) -> AsyncSelection[R]:
        """The records in the order of their primary keys. The arguments are those of `find`, for the primary key."""
        bounds = Bounds(equal, prefix, start, end)
        return AsyncSelection(
            self._target, self._schema, None, bounds, reverse=reverse, errors=errors, check_write=self._check_write
        )

    async def count(self) -> int:
        """The number of records. The workers visit all their keys."""
        return await self.scan().count()

    @overload
    def watch(
        self,
        *equal: object,
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: Literal[False] = False,
        errors: OnCodecError = "strict",
    ) -> AsyncWatch[Change[K, R]]: ...
    @overload
    def watch(
        self,
        *equal: object,
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: Literal[True],
        errors: OnCodecError = "strict",
    ) -> AsyncWatch[tuple[Change[K, R], ...]]: ...
    def watch(
        self,
        *equal: object,
        since: int | datetime | None = None,
        previous: bool = False,
        progress: bool = False,
        batches: bool = False,
        errors: OnCodecError = "strict",
    ) -> AsyncWatch[Change[K, R]] | AsyncWatch[tuple[Change[K, R], ...]]:
        """The changes of all records, or of those whose primary key is or begins with `equal`. See a space's `watch`.

        Raises:
            UsageError: this is a table on a transaction or a snapshot, or an argument is invalid.
        """
        self._client("watch")
        columns = values.columns_of(values.value_of(equal))
        for position, column in enumerate(columns):
            self._schema.key_order.checked_types(position, column)
        return self._records().watch(
            prefix=values.encode(columns),
            since=since,
            previous=previous,
            progress=progress,
            batches=cast("Literal[False]", batches),
            errors=errors,
        )

    # ---- writes -----------------------------------------------------------------------------------------------------

    async def put(self, record: R, *, ttl: Duration | UnsetType | None = UNSET, keep_ttl: bool = False) -> None:
        """Insert a record, or replace the record with its primary key. It expires `ttl` seconds after the commit.

        Stored fields that the record type does not have are kept. A write that raises an error leaves an open
        transaction without any of its changes.

        Args:
            keep_ttl: a record that exists keeps its expiry, or stays without one. `ttl` applies only to a new record.

        Raises:
            UniqueError: another record has the same value in a unique index.
            UsageError: a transaction is open, and the table was not bound with `on`. Or the transaction has read that
                the record expires, and the call has neither `ttl` nor `keep_ttl`; `ttl=None` removes the expiry.
            TableError: the table does not exist, or this program cannot maintain one of its indexes.
            TypeError, CodecError: the codec or an index does not support the record.
            LimitError: the record, an index value or the transaction is too large.
            NokvError: as for a transaction.
        """
        await self._write([record], (), ttl, "keep_ttl" if keep_ttl else "put")

    async def insert(self, record: R, *, ttl: Duration | None = None) -> None:
        """Like `put`, but raises UniqueError if a record has the same primary key."""
        await self._write([record], (), ttl, "insert")

    async def put_many(
        self,
        records: Iterable[R],
        *,
        ttl: Duration | UnsetType | None = UNSET,
        keep_ttl: bool = False,
        pauses: bool = False,
    ) -> None:
        """Put all records or none; see `put`. The records may swap the values of a unique index among themselves.

        Records and entries together must not exceed the limits of a transaction (`limits.commit_keys_max`).

        Args:
            pauses: whether other tasks of the event loop also run while the call reads a generator or a wrapper. These
                tasks must not change the data that `records` reads meanwhile.
        """
        await self._write(records, (), ttl, "keep_ttl" if keep_ttl else "put", pauses=pauses)

    async def update(self, key: K, function: Callable[[R], R | Unchanged | None]) -> R | None:
        """Change a record, and return the new record. If there is no record, this returns None and writes nothing.

        `function` gets the record, and changes it or returns a new one. The record keeps its expiry. On a client, the
        function is called again after a conflict, so it must have no other effects. If it returns `nokv.UNCHANGED`,
        the call writes nothing and returns the stored record.

        Raises:
            UsageError: the function is async, or has changed the primary key. Or it has itself written this record,
                and returns neither the written object nor `nokv.UNCHANGED`.
            NokvError: as for `get` and `put`. Any error of the function.
        """
        check_function(function)
        schema = self._schema
        primary = self._schema.key.encode(key)
        stored = schema.layout.records + primary
        results: dict[bytes, NewRecord[R] | Unchanged] = {}

        async def change(tx: AsyncTxn) -> R | None:
            if (raw := (await self.on(tx)._read({stored: key})).get(stored)) is None:
                return None
            # If an attempt is repeated although the record is unchanged, reuse the result instead of calling the
            # function again.
            if (new := results.get(raw)) is None:
                new = results[raw] = changed_in(tx, schema, function, primary, raw)
            if new is UNCHANGED:
                is_written = tx.writes.written(stored) is not None  # the function may have written the record
                return await self.on(tx).get(key) if is_written else schema.records.typed(primary, raw)
            guess: Guess = "assume" if tx is self._target else "expect" if tx.attempt == 1 else "never"
            await write(tx, schema, {primary: new}, (), None, "keep_ttl", guess=guess)
            return new.given

        if isinstance(self._target, AsyncTxn):
            return await change(self._target)
        return await self._attempts().run_expecting(change)

    async def delete(self, key: K) -> bool:
        """Remove the record with a primary key. Returns whether it existed. Raises as `put` does."""
        return await self._write((), [key], None) > 0

    async def delete_many(self, keys: Iterable[K]) -> int:
        """Remove all these records or none. Returns the number of those that existed. See `put_many`."""
        return await self._write((), listed_keys(keys), None)

    # ---- jobs -------------------------------------------------------------------------------------------------------

    async def jobs(self) -> dict[str, TableJob]:
        """The jobs of `update` and `delete` of selections, by their names. Raises TableError if there is no table.

        A call without `job` has a random name while it runs, and after a crash.
        """
        await definitions.read(self._target, self._schema)
        return await list_jobs(self._target, self._schema.layout)

    async def forget_job(self, name: str) -> bool:
        """Remove a job, so that its name can be used for new work.

        Returns whether it existed. After an error, call it again.

        Raises:
            UsageError: the name is invalid, or this is a table on a transaction or a snapshot.
            TableError: the table does not exist.
        """
        with self._steps("forget_job") as steps:
            await definitions.read(steps.db, self._schema)
            return await Forget(self._schema.layout, name).run(steps, cursor=False)

    # ---- internals --------------------------------------------------------------------------------------------------

    async def _write(
        self,
        records: Iterable[R],
        keys: Sequence[K],
        given_ttl: Duration | UnsetType | None,
        mode: Mode = "put",
        *,
        pauses: bool = False,
    ) -> int:
        ttl = None if given_ttl is UNSET else given_ttl
        if ttl is not None:
            checked_ttl(ttl := ttl.total_seconds() if isinstance(ttl, timedelta) else ttl)
        schema = self._schema
        puts = await self._encoded(records, pauses=pauses)
        deletes = list(map(schema.key.encode, keys))
        if keys:
            await self._check_keys(keys)
        if isinstance(self._target, AsyncTxn):
            if given_ttl is UNSET and mode == "put":
                await self._target.refuse_lost_expiry([schema.layout.records + primary for primary in puts])
            return await write(self._target, schema, puts, deletes, ttl, mode, guess="assume")
        attempts = self._attempts()
        if puts:
            await definitions.share_preparation(cast("AsyncClient", self._target), schema)
        if mode == "insert" and await try_insert(attempts, schema, puts, ttl):
            return 0
        return await attempts.run_expecting(
            lambda tx: write(tx, schema, puts, deletes, ttl, mode, guess="expect" if tx.attempt == 1 else "never")
        )

    async def _encoded(self, records: Iterable[R], *, pauses: bool) -> dict[bytes, NewRecord[R]]:
        """The records by their encoded primary keys.

        This method lets other tasks run, and they may change `records`. So it reads all records first, unless `pauses`
        is set. For a container, a shallow copy is enough. Any other iterable may yield one object repeatedly with new
        contents, so each of its records is encoded at once.
        """
        codec = self._schema.records
        captured: Iterable[Captured[R]]
        if isinstance(records, CONTAINERS):
            captured = map(codec.captured, tuple(records))
        elif pauses:
            captured = map(codec.captured, records)
        else:
            captured = list(map(codec.captured, records))
        puts = {}
        for count, record in enumerate(map(codec.completed, captured), 1):
            puts[record.primary] = record
            if not count % PART_RECORDS:
                await let_others_run()
        return puts

    def _attempts(self) -> AsyncAttempts:
        if not isinstance(self._target, AsyncClient):
            raise UsageError("a snapshot is read-only: write through a client or a transaction")
        if self._target.open_blocks:  # spare most writes the call
            self._check_write("table")
        return self._target.attempts(isolation="snapshot", lazy=True)

    async def _read(
        self, keys: Mapping[bytes, K], *, for_update: bool = False, isolation: Isolation | None = None
    ) -> dict[bytes, bytes]:
        """The records by their stored keys. `keys` has the primary key for each stored key."""
        target = self._target
        if for_update or isolation is not None:
            if not isinstance(target, AsyncTxn):
                raise UsageError("for_update or isolation needs a transaction: use table.on(tx)")
            if for_update:
                await target.lock(*keys)
        found = await definitions.read_records(target, self._schema, keys, isolation)
        if len(found) < len(keys):
            await self._check_keys(key for stored, key in keys.items() if stored not in found)
        return found

    async def _check_keys(self, keys: Iterable[K]) -> None:
        rows = (Row(values.columns_of(key)) for key in keys)
        await check_types(self._target, self._schema.key_order, rows, is_empty=True)

    def _records(self) -> AsyncSpaceCalls[K, R]:
        return _Records(self._target, self._schema.layout.records, self._schema.key, self._schema.records)

    def _steps(self, method: str) -> Steps:
        return Steps(self._client(method), is_resumable=True)

    def _client(self, wanted: str) -> AsyncClient:
        if not isinstance(self._target, AsyncClient):
            raise UsageError(f"{wanted} needs the table of a client, not of a transaction or a snapshot")
        return self._target


class _Records[K, R](AsyncSpaceCalls[K, R]):
    """The records as a space, whose watches leave out the entries of local indexes."""

    def _change_decoder(self, errors: OnCodecError, bounds: KeyBounds | None) -> Decode:
        decode = super()._change_decoder(errors, bounds)
        place = RecordPlace(self.prefix)
        return lambda change: None if change.kind != "progress" and place.index_of(change.key) else decode(change)


def _checked_target(target: AsyncReadable) -> AsyncReadable:
    if not isinstance(target, Target):
        raise TypeError(f"AsyncTable needs one of AsyncClient, AsyncTxn and AsyncSnapshot, not {type(target).__name__}")
    return target
