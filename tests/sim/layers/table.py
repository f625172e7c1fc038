"""A workload of writes and lookups in a table with few records, so that writers compete for records and emails.

`email` has a unique index and `city` a second one. One client at a time adds and drops an index on `team`, which only
half of the clients declare. Some transactions wait before their commit while the definition changes. In half of the
runs, the table begins in several regions.

In two of three runs, the primary key begins with a shop. The unique index on `email` stays global, and has a local
twin. The indexes on `city` and `team` are each local or global.

The first version of the program stores `city` as `town`. Half of the clients begin with it, and are replaced when the
table has been migrated.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple, get_args

from msgspec.structs import astuple, replace

import nokv
from nokv.client.limits import Isolation
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import CheckTable, DeleteRow, FindRows, Row, WriteRow
from nokv.testing.workloads.serializable.running import pause_perhaps, run_client, split_at, use_once
from nokv.testing.workloads.site import Actor, Declined, Site, until_answered, until_done
from ops.cluster_tests.checks.tables import check_table

NAME: Final = "rows"
VALUES: Final = {
    "id": ("a", "b", "c", "d", "e"),
    "email": ("e1", "e2", "e3", "e4", "e5", "e6", "e7", "e8"),
    "city": ("c1", "c2"),
    "team": ("t1", "t2"),
}
"""The values of each field. No value is a prefix of another one."""
BOUNDARIES: Final = (b"i/", b"i/email/\x21e5", b"i/team/", b"r/", b"r/\x21c")
"""Places after the prefix of the table: after the definition, inside and between indexes, and inside the records."""
SHOPS: Final = ("ab", "cd", "e")
"""Each shop is named after the ids of its records."""
SHOP_BOUNDARIES: Final = (
    *BOUNDARIES[:2],
    b"r/",
    b"r/\x21ab\0\1\0team/",
    b"r/\x21ab\0\1\1",
    b"r/\x21cd\0\1",
    b"r/\x21cd\0\1\0city/\x21c2",
)
"""The same with shops: also between and inside their local indexes, before their records, and between two shops."""
USUAL_EMAIL: Final = 0.4
"""Probability that a write has the usual email of its record, so that many updates take no new unique value."""
UNEXPECTED: Final = ("definition", "no_table", "no_index", "index_not_ready", "codec", "version")
"""The codes of errors that no fault explains."""
WRITING: Final = 0.5
CHANGE_PAUSE_S_MAX: Final = 0.6
"""Longest time between two changes of the index on `team`."""
MIGRATING: Final = 0.25
"""Probability that a change is the migration."""
LINGERING: Final = 0.15
LINGER_S_MAX: Final = 8.0
"""Probability that an update waits between its write and its commit, and the longest wait."""

Table = nokv.AsyncTable[Any, Any]


class ShopRow(Row, frozen=True):
    """The record of a table with shops."""

    shop: str


class _Design(NamedTuple):
    """The primary key of a run, and its local indexes."""

    has_shops: bool = False
    local: tuple[str, ...] = ()

    def key(self, row_id: str) -> object:
        return (_shop_of(row_id), row_id) if self.has_shops else row_id

    def record(self, row: Row) -> Row:
        return ShopRow(row.id, row.version, row.email, row.city, row.team, _shop_of(row.id)) if self.has_shops else row

    def lookup(self, field: str) -> FindRows:
        """The lookup of all records by a field."""
        return replace(FindRows("id"), field=field, partitions=SHOPS if field in self.local else ())

    def table(self, site: Site, *, knows_team: bool, is_first: bool = False) -> Table:
        indexes: dict[str, nokv.Index[Any]] = {"email": nokv.Index("email", unique=True)}
        for field in ("city", "team") if knows_team else ("city",):
            indexes[field] = nokv.Index("shop", field, local=True) if field in self.local else nokv.Index(field)
        if self.has_shops:
            indexes["own"] = nokv.Index("shop", "email", unique=True, local=True)
        kind, key = (ShopRow, ["shop", "id"]) if self.has_shops else (Row, ["id"])
        if is_first:
            return Table(site.db, NAME, _FirstCodec(kind), key=key, indexes=indexes)
        migrations = {2: nokv.Rename({"town": "city"})}
        return Table(site.db, NAME, nokv.Json(kind), key=key, indexes=indexes, migrations=migrations)


def _shop_of(row_id: str) -> str:
    return next(shop for shop in SHOPS if row_id in shop)


def _row(record: Row) -> Row:
    return Row(*astuple(record)[: len(Row.__struct_fields__)])


class _FirstCodec(nokv.Json[Any]):
    def encode(self, value: Row) -> bytes:
        return super().encode(value).replace(b'"city"', b'"town"')

    def decode(self, data: bytes) -> Any:
        return super().decode(data.replace(b'"town"', b'"city"'))


class _Program:
    """The table of one client."""

    def __init__(self, site: Site, design: _Design) -> None:
        self._site, self._design, self._knows_team = site, design, site.random.random() < 0.5
        self._table = design.table(site, knows_team=self._knows_team, is_first=site.random.random() < 0.5)

    async def call[T](self, call: Callable[[Table, T], Awaitable[T]], asked: T) -> T:
        """A call that is refused for the version of the program is repeated by the second version."""
        try:
            return await call(self._table, asked)
        except (nokv.TableError, nokv.RecordError) as error:
            if "update" not in str(error):
                raise
        self._table = self._design.table(self._site, knows_team=self._knows_team)
        return await call(self._table, asked)


class Records:
    """See the module docstring."""

    name: ClassVar[str] = "table"

    def __init__(self) -> None:
        self._changing = asyncio.Lock()
        self._design = _Design()

    @property
    def boundaries(self) -> Sequence[bytes]:
        """The places at which the table may be split."""
        return SHOP_BOUNDARIES if self._design.has_shops else BOUNDARIES

    async def prepare(self, site: Site) -> None:
        """Create the table, and perhaps split it."""
        await use_once(site)
        if site.random.random() < 2 / 3:
            self._design = _Design(True, site.random.choice((("city", "team"), ("city", "team"), ("city",), ("team",))))
        await until_done(site, self._design.table(site, knows_team=False, is_first=True).create)
        if site.random.random() < 0.5:
            chosen = site.random.sample(self.boundaries, site.random.randint(1, 2))
            await split_at(site, sorted(b"_table/%s/%s" % (NAME.encode(), boundary) for boundary in chosen))

    async def work(self, site: Site, operations: int) -> None:
        """Write and look up records, and take turns with the other clients in changing the index."""
        operate = partial(self._operate, _Program(site, self._design))
        await asyncio.gather(run_client(site, operations, operate), self._change_index(site))

    async def conclude(self, site: Site) -> None:
        """Complete the index on `team` and the migration, read all records by each index, and check the table."""
        actor, table = Actor(site), self._design.table(site, knows_team=True)
        await until_done(site, partial(table.create, restore_dropped=True))
        await until_done(site, table.migrate)
        for lookup in map(self._design.lookup, VALUES):
            await until_answered(actor, lookup, partial(_find, site, self._design, table))
        await until_answered(actor, CheckTable(), partial(_check, table))

    def check(self, calls: Sequence[Call]) -> list[Anomaly]:
        """Return wrong results, and errors that no fault explains."""
        refused = [Anomaly("table error", call.describe()) for call in calls if call.reason in UNEXPECTED]
        return refused + check_table(calls)

    async def _operate(self, program: _Program, site: Site, actor: Actor) -> None:
        random, design = site.random, self._design
        key, email, city, team = map(random.choice, VALUES.values())
        if (dice := random.random()) < WRITING / 5:
            await actor.perform(DeleteRow(key), partial(program.call, partial(_delete, design)))
        elif dice < WRITING:
            email = VALUES["email"][VALUES["id"].index(key)] if random.random() < USUAL_EMAIL else email
            row = Row(key, actor.new_value(), email, city, team)
            write = WriteRow(random.choice(("insert", "put", "update")), row)
            await actor.perform(write, partial(program.call, partial(_write, site, design)))
        else:
            lookup = design.lookup(random.choice(list(VALUES)))
            prefix = random.choice(VALUES[lookup.field]) if random.random() < 0.6 else ""
            lookup = replace(lookup, prefix=prefix, reverse=random.random() < 0.3, limit=random.choice((0, 0, 1, 2)))
            if lookup.partitions:  # one shop, or all from one shop on
                rest = SHOPS[random.randrange(len(SHOPS)) :]
                lookup = replace(lookup, partitions=rest[:1] if prefix or random.random() < 0.3 else rest)
            await actor.perform(lookup, partial(program.call, partial(_find, site, design)))

    async def _change_index(self, site: Site) -> None:
        """A change that has failed is continued or reversed by the next one."""
        actor, table = Actor(site), self._design.table(site, knows_team=True)
        async with self._changing:
            while not site.stopping():
                try:
                    if site.random.random() < MIGRATING:
                        await table.migrate()
                    elif "team" in await table.index_states() and site.random.random() < 0.7:
                        await table.drop_index("team")
                    else:
                        await table.create(restore_dropped=True)
                        await actor.perform(CheckTable(), partial(_check, table))
                except nokv.NokvError as error:
                    if error.code in UNEXPECTED or isinstance(error, nokv.UsageError | nokv.UniqueError):
                        raise
                await asyncio.sleep(site.random.uniform(0.0, CHANGE_PAUSE_S_MAX))


async def _write(site: Site, design: _Design, table: Table, asked: WriteRow) -> WriteRow:
    linger_s = LINGER_S_MAX * site.random.random() ** 3 if site.random.random() < LINGERING else 0.0

    async def update(tx: nokv.AsyncTxn) -> Row | None:
        old = await table.on(tx).get(design.key(asked.row.id))
        await pause_perhaps(site)
        await table.on(tx).put(design.record(asked.row))
        if tx.attempt == 1:
            await asyncio.sleep(linger_s)
        return old and _row(old)

    try:
        if asked.call == "update":
            attempts = site.db.attempts(timeout=LINGER_S_MAX, isolation=site.random.choice(get_args(Isolation)))
            return replace(asked, old=await attempts.run(update))
        await (table.insert if asked.call == "insert" else table.put)(design.record(asked.row))
    except nokv.UniqueError as error:
        holder = error.keys[0]
        return replace(asked, refused_by=str(holder[1] if isinstance(holder, tuple) else holder))
    return asked


async def _delete(design: _Design, table: Table, asked: DeleteRow) -> DeleteRow:
    return replace(asked, existed=await table.delete(design.key(asked.id)))


async def _find(site: Site, design: _Design, table: Table, asked: FindRows) -> FindRows:
    """Look up records with the client, in a snapshot, or as the first use of a transaction."""
    dice = site.random.random()
    try:
        if dice < 0.7:
            rows = await _select(site, design, table, asked)
        elif dice < 0.85:
            rows = await site.db.run(lambda tx: _select(site, design, table.on(tx), asked))
        else:
            async with site.db.snapshot() as snapshot:
                await pause_perhaps(site)
                rows = await _select(site, design, table.on(snapshot), asked)
    except nokv.TableError as error:
        if error.index == "team" and error.code in ("no_index", "index_not_ready"):
            raise Declined("the index on team is not ready") from error
        raise
    return replace(asked, rows=tuple(map(_row, rows)))


async def _select(site: Site, design: _Design, table: Table, asked: FindRows) -> list[Row]:
    equal = (asked.prefix,) if asked.prefix else ()
    if len(asked.partitions) > 1:
        start = None if asked.partitions == SHOPS else asked.partitions[0]
        selection = table.find(asked.field, start=start, reverse=asked.reverse)
    elif asked.field != "id":
        selection = table.find(asked.field, *asked.partitions, *equal, reverse=asked.reverse)
    elif equal:
        return [row] if (row := await table.get(design.key(asked.prefix))) else []
    else:
        selection = table.scan(reverse=asked.reverse)
    if not asked.limit:
        return await selection.all()
    if asked.limit == 1 and site.random.random() < 0.7:
        return [row] if (row := await selection.first()) else []
    return (await selection.page(asked.limit)).records


async def _check(table: Table, _asked: CheckTable) -> CheckTable:
    report = await table.check()
    return CheckTable((*map(str, report.differences), *filter(None, [report.unchecked.get("")])))
