"""Measures how much CPU time the Raft core needs: `python -m tests.server.raft.bench`. Every proposal and every tick of
every region passes through the core, so its cost has a budget.

The benchmark runs a group of three voters in memory, with asynchronous writes as in a worker, but without sockets,
disks and a state machine. The benchmark counts only the CPU time of this process, and each figure is the median of many
batches.
"""

import argparse
import gc
import sys
from collections.abc import Callable
from random import Random
from statistics import median
from time import process_time
from typing import Final

from nokv.cli.common.output import emit_json
from nokv.proto.ids import PeerId
from nokv.proto.raft import ConfState, HardState, Message
from nokv.raft import LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, Config, MemoryStorage, RawNode, Role
from nokv.runtime.variant import variant

PROPOSAL_US_MAX: Final = 200.0
"""Budget for one proposal, from `propose()` until all three members have applied it."""
BATCH: Final = 64
BATCH_RATIO_MAX: Final = 2.0 if variant() == "pure Python" else 3.0
"""Budget for a batch of 64 entries, as a multiple of the cost of one proposal, which gains more by compiling."""
TICK_US_MAX: Final = 3.0
"""Budget for one tick of an idle member, between heartbeats."""
COMPACT_EVERY: Final = 200
HEARTBEAT_TICKS: Final = 2
DATA: Final = b"x" * 100


class Group:
    """A group of three members. Messages arrive and writes are durable immediately."""

    def __init__(self) -> None:
        voters = (PeerId(1), PeerId(2), PeerId(3))
        self.storages = {peer: MemoryStorage(ConfState(voters=voters)) for peer in voters}
        self.nodes = {
            peer: RawNode(
                Config(
                    id=peer,
                    storage=storage,
                    rng=Random(peer),
                    heartbeat_tick=HEARTBEAT_TICKS,
                    async_storage_writes=True,
                    check_quorum=True,
                    pre_vote=True,
                )
            )
            for peer, storage in self.storages.items()
        }
        self.applied = 0
        self.leader = self.nodes[voters[0]]
        self.leader.campaign()
        self.settle()
        assert self.leader.basic_status().role is Role.LEADER

    def settle(self) -> None:
        """Process all messages and writes."""
        nodes = self.nodes
        working = True
        while working:
            working = False
            for node in nodes.values():
                while node.has_ready():
                    working = True
                    for message in node.ready().messages:
                        self._take(node, message)

    def _take(self, node: RawNode, message: Message) -> None:
        to = message.to
        if to == LOCAL_APPEND_THREAD:
            storage = self.storages[message.sender]
            storage.append(message.entries)
            if message.term or message.vote or message.commit:
                storage.set_hard_state(HardState(message.term, message.vote, message.commit))
            for response in message.responses:
                self.nodes[response.to].step(response)
        elif to == LOCAL_APPLY_THREAD:
            self.applied += len(message.entries)
            for response in message.responses:
                node.step(response)
        else:
            self.nodes[to].step(message)

    def compact(self) -> None:
        """Compact the logs, as a worker does."""
        for peer, storage in self.storages.items():
            applied = self.nodes[peer].basic_status().applied
            if applied >= storage.first_index():
                storage.compact(applied)


def cost_us(work: Callable[[], None], *, rounds: int, per_round: int, between: Callable[[], None]) -> float:
    """Median CPU time of one call, in microseconds."""
    times = []
    for _ in range(rounds):
        between()
        started = process_time()
        for _ in range(per_round):
            work()
        times.append((process_time() - started) / per_round * 1e6)
    return median(times)


def measure(rounds: int) -> tuple[float, float, float, float]:
    """Microseconds for one proposal, for a batch, for one idle tick, and for a heartbeat with its responses."""
    group = Group()
    leader, settle = group.leader, group.settle
    batch = (DATA,) * BATCH

    def one() -> None:
        leader.propose(DATA)
        settle()

    def many() -> None:
        leader.propose_batch(batch)
        settle()

    gc.collect()
    gc.disable()
    try:
        proposal_us = cost_us(one, rounds=rounds, per_round=COMPACT_EVERY, between=group.compact)
        batch_us = cost_us(many, rounds=rounds, per_round=COMPACT_EVERY // 10, between=group.compact)
        expected = 3 * (1 + rounds * (COMPACT_EVERY + COMPACT_EVERY // 10 * BATCH))
        assert group.applied == expected, f"the group has applied {group.applied} of {expected} entries"
        tick_us, heartbeat_us = _tick_us(rounds), _heartbeat_us(rounds)
    finally:
        gc.enable()
    return proposal_us, batch_us, tick_us, heartbeat_us


def _tick_us(rounds: int) -> float:
    """Cost of one tick of one member, including the check whether the member has work. Heartbeats are not included."""
    group = Group()
    nodes = list(group.nodes.values())

    def ticks() -> None:
        for node in nodes:
            node.tick()
            node.has_ready()

    return cost_us(ticks, rounds=rounds * 50, per_round=10, between=group.settle) / len(nodes)


def _heartbeat_us(rounds: int) -> float:
    """Cost of one heartbeat of an idle group: HEARTBEAT_TICKS ticks of three members, two messages and
    two responses."""
    group = Group()
    nodes = list(group.nodes.values())

    def heartbeat() -> None:
        for _ in range(HEARTBEAT_TICKS):
            for node in nodes:
                node.tick()
        group.settle()

    return cost_us(heartbeat, rounds=rounds, per_round=50, between=group.compact)


def main() -> int:
    """Run the command line. Returns 1 if a figure exceeds its budget."""
    parser = argparse.ArgumentParser(prog="tests.server.raft.bench", description=__doc__)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--json", dest="as_json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    proposal_us, batch_us, tick_us, heartbeat_us = measure(options.rounds)
    rows = (
        ("one proposal on three nodes", proposal_us, PROPOSAL_US_MAX),
        (f"a batch of {BATCH} on three nodes", batch_us, proposal_us * BATCH_RATIO_MAX),
        ("an idle tick of an awake group", tick_us, TICK_US_MAX),
    )
    if options.as_json:
        results = {"proposal_us": proposal_us, "batch_us": batch_us, "tick_us": tick_us, "heartbeat_us": heartbeat_us}
        emit_json("nokv.raft-bench.v1", {"batch": BATCH, **results})
    else:
        for name, figure_us, limit_us in rows:
            verdict = "ok" if figure_us <= limit_us else "TOO SLOW"
            print(f"{name:32} {figure_us:8.2f} µs  limit {limit_us:8.2f} µs  {verdict}")
        print(f"{'a heartbeat of a whole group':32} {heartbeat_us:8.2f} µs")
    return 0 if all(figure_us <= limit_us for _, figure_us, limit_us in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
