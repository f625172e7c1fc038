"""Plans one step of collection in a region: the requests that remove a bounded amount of the garbage in the map.

A step consists of ordinary GcRequests, which replicas of every version apply in the same way. A key with more garbage
than the step allows is collected at a lower timestamp, which removes only its oldest records. A *run* is a series of
adjacent deleted keys, such as a queue leaves behind. A long run becomes one request, and its values are not read
(ops/bench/scaling/queue_costs.py).
"""

from bisect import bisect_left
from itertools import islice
from typing import Final, NamedTuple

from nokv.mvcc.garbage import RUN_KEYS_MIN, dead_run, due_of, portion
from nokv.proto.ids import Ts
from nokv.proto.kv import GcRequest
from nokv.proto.region import Region
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import TS_BYTES, after_versions, decode_key, encode_bounds, encode_ts, next_key
from nokv.workers.state.garbage_map import GarbageMap

SURVEY_COST: Final = 32
"""A survey (`GarbageMap.survey`, a scan for garbage) takes about as long as the collection of this many keys."""
RUN_RECORDS_MAX: Final = 2048
"""Maximum number of records of one request. A request of twice this size would exceed the ApplyLimits of
`nokv.mvcc.gc`, and would be carried out only in part."""
DISTANCE_MAX: Final = 4
"""A request is extended by up to this many keys to reach the next due key, which is cheaper than another request."""


class StepLimits(NamedTuple):
    """The size of a step. A run of deleted keys may fill the step up to `run_keys` and `run_records`, if these are
    higher than `keys` and `records`. The first three values are positive."""

    keys: int
    records: int
    requests: int
    run_keys: int = 0
    run_records: int = 0


class Step(NamedTuple):
    """A planned step of collection.

    Attributes:
        cursor: the encoded key at which the next step continues, or b"" for the start of the region.
        records: about how many records the requests remove, plus SURVEY_COST for each survey.
        is_run: whether the step ends in a run of deleted keys.
    """

    requests: list[GcRequest]
    cursor: bytes
    records: int
    is_run: bool = False


def plan_step(
    engine: Engine, garbage: GarbageMap, region: Region, cursor: bytes, collect_ts: Ts, limits: StepLimits
) -> Step:
    """The next step from `cursor` on. It has no requests if the visited keys turn out to have no garbage."""
    low, high = encode_bounds(region.start, region.end)
    if cursor < low or (high and cursor >= high) or garbage.first_due(cursor, high, collect_ts) is None:
        cursor = low
    requests: list[GcRequest] = []
    waiting: list[bytes] = []
    keys = 0
    records = 0
    last = b""
    is_run = False
    while keys < limits.keys and records < limits.records and len(requests) < limits.requests:
        if not waiting:
            work = None if high and cursor >= high else garbage.first_due(cursor, high, collect_ts)
            if work is None:
                return Step(requests, b"", records)
            cursor = work.start
            waiting = work.keys[::-1]
        if not waiting:
            keys_left = max(limits.keys, limits.run_keys) - keys
            records_left = max(limits.records, limits.run_records) - records
            if run := _old_run(engine, cursor, high, collect_ts, keys_left, records_left):
                count = len(set(run))
                last = run[-1]
                is_run = True
                requests.append(GcRequest(region.epoch, collect_ts, decode_key(run[0]), count))
                cursor = next_key(last)
                keys = keys + count
                records = records + len(run)
                continue
            if requests:
                # Leave this range to the next step. With its full limits, that step may find a run of deleted keys
                # here, and then needs no survey.
                break
            garbage.survey(cursor, high, collect_ts)
            keys = keys + SURVEY_COST
            records = records + SURVEY_COST
            continue
        key = waiting.pop()
        is_run = False
        keys = keys + 1
        cursor = next_key(key)
        due = due_of(engine, key)
        if due > collect_ts:
            garbage.refresh(key, cursor)
            records += 1
            continue
        ts, count = portion(engine, key, collect_ts, limits.records - records)
        ts = max(ts, due)
        records = records + count
        if requests and requests[-1].safe_point == ts and (distance := _distance(engine, last, key)):
            requests[-1] = GcRequest(region.epoch, ts, requests[-1].start, requests[-1].limit + distance)
        else:
            requests.append(GcRequest(region.epoch, ts, decode_key(key), 1))
        last = key
    return Step(requests, cursor, records, is_run)


def _old_run(engine: Engine, low: bytes, high: bytes, collect_ts: Ts, keys_max: int, records_max: int) -> list[bytes]:
    """Find the run of deleted keys at the beginning of a range.

    Returns the key of each commit record, up to the first key that has a record at or above `collect_ts`. The list is
    empty if the range does not begin with deleted keys. Only the first keys are checked for being deleted, and the
    later keys are assumed to be deleted too. A wrong guess is harmless: `gc` checks each key when the request is
    applied, and keeps a value that can still be read.
    """
    records_max = min(records_max, RUN_RECORDS_MAX)
    if len(dead_run(engine, low, high, collect_ts, min(keys_max, RUN_KEYS_MIN), records_max)[0]) < RUN_KEYS_MIN:
        return []
    commits = engine.first_keys(ColumnFamily.WRITE, low, high, records_max + 1)
    oldest = encode_ts(collect_ts)
    run = [stored[:-TS_BYTES] for stored in commits]
    count = next((at for at, stored in enumerate(commits) if stored[-TS_BYTES:] <= oldest), records_max)
    if count < len(run):
        del run[bisect_left(run, run[count]) :]
    if len(run) > keys_max and (excess := next(islice(dict.fromkeys(run), keys_max, None), b"")):
        del run[bisect_left(run, excess) :]
    return run


def _distance(reader: Reader, key: bytes, target: bytes) -> int:
    """The number of keys after `key` up to `target`, or 0 if there are more than DISTANCE_MAX. Keys without commit
    records are not counted. If a request ends too early because of them, the remaining keys stay in the map."""
    for distance in range(1, DISTANCE_MAX + 1):
        stored = reader.seek_key(ColumnFamily.WRITE, after_versions(key))
        if stored is None or stored >= target:
            return distance
        key = stored[:-TS_BYTES]
    return 0
