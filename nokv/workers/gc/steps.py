"""Plans one step of collection in a region: the requests that remove a bounded amount of the garbage in the map.

A step consists of ordinary GcRequests, which replicas of every version apply in the same way. A key with more garbage
than the step allows is collected at a lower timestamp, which removes only its oldest records. A long
run of deleted keys, as a queue leaves it, is read once and becomes one request (ops/bench/scaling/queue_costs.py).
"""

from typing import Final, NamedTuple

from nokv.mvcc.garbage import dead_run, due_of, portion
from nokv.proto.ids import Ts
from nokv.proto.kv import GcRequest
from nokv.proto.region import Region
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import TS_BYTES, after_versions, decode_key, encode_bounds, next_key
from nokv.workers.gc.garbage_map import GarbageMap

SURVEY_COST: Final = 32
"""A survey takes about as long as the collection of this many keys."""
RUN_KEYS_MIN: Final = 16
"""Fewer deleted keys in a row are left to a survey."""
DISTANCE_MAX: Final = 4
"""A request is extended by up to this many keys to reach the next due key, which is cheaper than another request."""


class StepLimits(NamedTuple):
    """The size of a step. All values are positive."""

    keys: int
    records: int
    requests: int


class Step(NamedTuple):
    """`cursor`: where the next step continues; b"" is the start of the region. `records`: about how many the requests
    remove, and SURVEY_COST for each survey."""

    requests: list[GcRequest]
    cursor: bytes
    records: int


def plan_step(
    reader: Reader, garbage: GarbageMap, region: Region, cursor: bytes, collect_ts: Ts, limits: StepLimits
) -> Step:
    """The next step from `cursor` on. It has no requests if the visited keys turn out to have no garbage."""
    low, high = encode_bounds(region.start, region.end)
    if cursor < low or (high and cursor >= high) or garbage.first_due(cursor, high, collect_ts) is None:
        cursor = low
    requests: list[GcRequest] = []
    waiting: list[bytes] = []
    keys, records, last = 0, 0, b""
    while keys < limits.keys and records < limits.records and len(requests) < limits.requests:
        if not waiting:
            work = None if high and cursor >= high else garbage.first_due(cursor, high, collect_ts)
            if work is None:
                return Step(requests, b"", records)
            cursor, waiting = work.start, work.keys[::-1]
        if not waiting:
            run = dead_run(reader, cursor, high, collect_ts, limits.keys - keys, limits.records - records)
            if run.keys >= RUN_KEYS_MIN or (run.is_at_limit and requests):
                if run.keys:
                    requests.append(GcRequest(region.epoch, collect_ts, decode_key(run.first), run.keys))
                    cursor, last = next_key(run.last), run.last
                    keys, records = keys + run.keys, records + run.records
                if run.is_at_limit:
                    break
                continue
            garbage.survey(cursor, high, collect_ts)
            keys, records = keys + SURVEY_COST, records + SURVEY_COST
            continue
        key = waiting.pop()
        keys, cursor, due = keys + 1, next_key(key), due_of(reader, key)
        if due > collect_ts:
            garbage.refresh(key, cursor)
            records += 1
            continue
        ts, count = portion(reader, key, collect_ts, limits.records - records)
        ts, records = max(ts, due), records + count
        if requests and requests[-1].safe_point == ts and (distance := _distance(reader, last, key)):
            requests[-1] = GcRequest(region.epoch, ts, requests[-1].start, requests[-1].limit + distance)
        else:
            requests.append(GcRequest(region.epoch, ts, decode_key(key), 1))
        last = key
    return Step(requests, cursor, records)


def _distance(reader: Reader, key: bytes, target: bytes) -> int:
    """The number of keys after `key` up to `target`, or 0 if there are more than DISTANCE_MAX. Keys without commit
    records are not counted. If a request ends too early because of them, the remaining keys stay in the map."""
    for distance in range(1, DISTANCE_MAX + 1):
        stored = reader.seek_key(ColumnFamily.WRITE, after_versions(key))
        if stored is None or stored >= target:
            return distance
        key = stored[:-TS_BYTES]
    return 0
