"""Checks of the data directory of a stopped node: directories, key ranges, log indexes, locks, LMDB maps, log files."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from nokv.cli.doctor.cluster_checks import check_ranges
from nokv.cli.doctor.facts import DataFacts, LockFacts, PartFacts, ReadFailure
from nokv.cli.doctor.finding import Finding, fail, ok, unknown, warn
from nokv.proto.region import RegionState, printable
from nokv.storage.datadir import MANIFEST_PART
from nokv.storage.engine import REJOIN_REMEDY

MAP_FULL_SHARE: Final = 0.90
LOCK_SHOWN: Final = 5
"""Maximum number of locks that get a finding of their own. Further locks are only counted."""
READER_BEHIND_MAX: Final = 10
"""Number of checkpoints that a reader's snapshot may be behind without a warning. LMDB cannot reuse the pages that were
freed after the snapshot began."""


def check_data(all_facts: Sequence[DataFacts]) -> list[Finding]:
    """Run all checks of the data directories of one or more nodes."""
    found: list[Finding] = []
    for facts in all_facts:
        found += [_with_store(finding, facts.store_id) for finding in _check_directory(facts)]
    return found + _duplicates(all_facts)


def _with_store(finding: Finding, store_id: int) -> Finding:
    """Put the id of the store into the remedies, if it is known."""
    if not store_id:
        return finding
    named = tuple(fix.replace("decommission STORE ", f"decommission {store_id} ") for fix in finding.fix)
    return replace(finding, fix=named)


def _check_directory(facts: DataFacts) -> list[Finding]:
    if facts.error:
        return [_unreadable("data-dir", facts.path, facts)]
    found = _parts(facts)
    for part in facts.parts:
        found += _slots(facts, part)
    if facts.running:
        who = f"process {facts.running_pid}" if facts.running_pid else "a running node"
        return [*found, unknown("data", f"{facts.path} is in use by {who}: stop the node to check its data")]
    regions = [entry.region for entry in facts.catalog if entry.region.state is not RegionState.TOMBSTONE]
    if facts.store_id:
        found += check_ranges([*regions, *facts.elsewhere], f"{facts.path}: catalog")
    for part in facts.parts:
        if part.exists and not part.error:
            found += [*_indexes(facts, part), *_locks(facts, part), *_map(facts, part), *_segments(facts, part)]
            found += [*_pages(facts, part), *_records(facts, part)]
    return found


def _duplicates(all_facts: Sequence[DataFacts]) -> list[Finding]:
    by_store: dict[tuple[int, int], list[str]] = {}
    for facts in all_facts:
        if facts.store_id:
            by_store.setdefault((facts.cluster_id, facts.store_id), []).append(facts.path)
    return [
        fail(
            "duplicate-store",
            f"store {store_id} of cluster {cluster_id} is in {' and in '.join(paths)}: one directory is a copy",
            f"mv {paths[1]} {paths[1]}.copy   # never start both",
        )
        for (cluster_id, store_id), paths in sorted(by_store.items())
        if len(paths) > 1
    ]


def _parts(facts: DataFacts) -> list[Finding]:
    found = []
    needed = {entry.worker_id for entry in facts.catalog if entry.confirmed}
    for part in facts.parts:
        place = f"{facts.path}/{part.name}"
        if not part.exists:
            count = sum(entry.worker_id == part.worker_id and entry.confirmed for entry in facts.catalog)
            lost = f", including {count} replicas" if part.worker_id in needed else ""
            text = f"{place} is missing{lost}; the worker does not start, because without its log it could vote twice"
            fix = f"put {place} back; if it is lost, {REJOIN_REMEDY}"
            found.append(fail("worker-dir", text, fix))
        elif part.error:
            found.append(_unreadable("part", place, part))
        elif (
            part.store_id and facts.store_id and (part.cluster_id, part.store_id) != (facts.cluster_id, facts.store_id)
        ):
            text = f"{place} belongs to store {part.store_id} of cluster {part.cluster_id}"
            found.append(fail("part", text, f"mv {place} elsewhere; the directory was copied from another node"))
    return found or [ok("data-dir", f"{facts.path}: store {facts.store_id}, all {len(facts.parts)} parts are there")]


def _unreadable(check: str, place: str, facts: DataFacts | PartFacts) -> Finding:
    """The finding for data that cannot be read. It suggests replacing the store only if the data are damaged. Otherwise
    it may be enough to start the node, or to use another version of NoKV."""
    text = f"{place}: {facts.error}"
    if facts.read_failure is ReadFailure.UNFINISHED:
        return unknown(check, text)
    if facts.read_failure is ReadFailure.DAMAGE:
        return fail(check, text.removesuffix(f"; {REJOIN_REMEDY}"), REJOIN_REMEDY)
    return fail(check, text)


def _indexes(facts: DataFacts, part: PartFacts) -> list[Finding]:
    found = []
    for group in part.groups:
        group_name = f"region {group.region_id}" if group.region_id else "the control plane"
        name = f"{facts.path}/{part.name}: {group_name}"
        if group.applied > group.last >= 0:
            text = f"{name}: applied {group.applied} > last log entry {group.last}: the log was truncated"
            found.append(fail("indexes", text, REJOIN_REMEDY))
        elif group.applied >= 0 and group.last < 0:
            found.append(fail("indexes", f"{name} has data and no log", REJOIN_REMEDY))
    return found or [ok("indexes", f"{facts.path}/{part.name}: {len(part.groups)} logs reach what was applied")]


def _locks(facts: DataFacts, part: PartFacts) -> list[Finding]:
    abandoned = [lock for lock in part.locks if is_abandoned(lock, facts.now_ms)]
    if not abandoned:
        return [ok("locks", f"{facts.path}/{part.name}: {len(part.locks)} locks, none abandoned")] if part.locks else []
    found = []
    for lock in abandoned[:LOCK_SHOWN]:
        age_s = (facts.now_ms - lock.start_ms) / 1000
        decided = {True: "undecided", False: "decided", None: "on another store"}[lock.primary_locked]
        text = (
            f"{facts.path}/{part.name}: {printable(lock.key)} is locked for {age_s:,.0f} s by a transaction that "
            f"allowed {lock.ttl_ms / 1000:g} s; its primary {printable(lock.primary)} is {decided}"
        )
        found.append(warn("locks", text, f"nokv get --hex {lock.key.hex()}   # any read resolves the lock"))
    if len(abandoned) > LOCK_SHOWN or part.locks_more:
        more = len(abandoned[LOCK_SHOWN:]) + part.locks_more
        found.append(warn("locks", f"{facts.path}/{part.name}: {more} more locks", "nokv scan   # reads resolve locks"))
    return found


def is_abandoned(lock: LockFacts, now_ms: int) -> bool:
    """Whether the lock is older than its TTL, or its transaction is already decided."""
    return now_ms > lock.start_ms + lock.ttl_ms or lock.primary_locked is False


def _map(facts: DataFacts, part: PartFacts) -> list[Finding]:
    if not part.map_bytes or part.map_used_bytes <= MAP_FULL_SHARE * part.map_bytes:
        return []
    share = part.map_used_bytes / part.map_bytes
    text = f"{facts.path}/{part.name}: LMDB map {share:.0%} full; the map grows at the next start"
    return [warn("map", text, f"nokv-node start --map-size {2 * part.map_bytes >> 20}MiB", f"df -h {facts.path}")]


def _pages(facts: DataFacts, part: PartFacts) -> list[Finding]:
    if not part.page_warnings:
        return []
    text = (
        f"{facts.path}/{part.name}: lmdb.verify, which also rejects some valid files, reports: {part.page_warnings[0]}"
    )
    return [warn("pages", text, "nokv-node scrub --wait   # after the start; it reads all records")]


def _segments(facts: DataFacts, part: PartFacts) -> list[Finding]:
    place = f"{facts.path}/{part.name}/wal"
    if not part.stale_segments:
        return [ok("segments", f"{place}: {len(part.segments)} segments, all needed or newest")]
    names = ", ".join(part.stale_segments)
    fixes = [f"mv {place}/{name} /var/tmp/   # then start the node" for name in part.stale_segments]
    return [warn("segments", f"{place}: {names} do not belong to the log", *fixes)]


def _slots(facts: DataFacts, part: PartFacts) -> list[Finding]:
    found = []
    for slot in part.slots:
        place = f"{facts.path}/{part.name}/lmdb"
        if not slot.alive:
            text = f"{place}: a reader slot of process {slot.pid}, which has ended, keeps old pages"
            found.append(warn("readers", text, f"kill {facts.running_pid}   # drain; the next start clears the slot"))
        elif slot.behind > READER_BEHIND_MAX:
            who = "the node itself" if slot.own else f"process {slot.pid}"
            text = f"{place}: {who} reads a snapshot {slot.behind} checkpoints old: the file grows meanwhile"
            found.append(warn("readers", text, f"ps -fp {slot.pid}   # end the process if it is one of your tools"))
    return found


def _records(facts: DataFacts, part: PartFacts) -> list[Finding]:
    place = f"{facts.path}/{part.name}"
    if not part.deep:
        return []
    if part.records_bad:
        fixes = [f"nokv-node backup SAVED --data-dir {facts.path} --skip-damaged   # saves the intact data"]
        if part.name == MANIFEST_PART:
            fixes.append(REJOIN_REMEDY)
        else:
            fixes.append(
                "nokv-node scrub --wait   # after the start; other nodes repair the data if they have replicas"
            )
        return [fail("records", f"{place}: {reason}", *fixes) for reason in part.records_bad]
    return [ok("records", f"{place}: {part.records:,} records pass their checksums and fit together")]
