"""Random commands have the same replies and effects as in Redis 7.0. `--hypothesis-seed` repeats a run."""

import re
import sys
from random import Random
from typing import Final

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from msgspec.structs import replace

from nokv.gateway.call import Scope
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands.table import COMMANDS
from nokv.gateway.data import chunks, keyspace, layout
from nokv.gateway.databases import Database
from nokv.gateway.types import lists
from nokv.mvcc.limits import LIMITS
from nokv.proto.control import HelloReply
from nokv.testing.memory import leader, store
from tests.gateway.reference.grammar import GRAMMAR, SUBJECTS, WORDS, Request, initial_requests, random_request
from tests.gateway.reference.servers import CALLS, Servers

# One draw for each word would take more time than the servers do.
RANDOMS: Final = st.binary(min_size=4, max_size=4).map(Random)
WEIGHTED_SUBJECTS: Final = [name for name, lines in SUBJECTS.items() if name != "database" for _ in lines.choices]


def related_requests(random: Random) -> list[Request]:
    """Some requests, most of which are for one type."""
    subjects = [random.choice(WEIGHTED_SUBJECTS)] * 7 + ["key"]
    return [random_request(random.choice(subjects), random) for _ in range(random.randint(1, 10))]


def is_joined(request: Request) -> bool:
    """Whether a request shares the commit of its neighbours in a pipeline."""
    info, is_script = COMMAND_INFO[request[0]], request[0].startswith(b"EVAL")
    is_on_keys = COMMANDS[request[0]].scope is Scope.KEYS
    return is_on_keys and info.accepts(request) and "blocking" not in info.flags and not is_script


REQUESTS: Final = RANDOMS.map(related_requests)


class Comparison(RuleBasedStateMachine):
    """Each rule is a way to send commands, or an event between commands."""

    def __init__(self, redis_path: str) -> None:
        super().__init__()
        self.servers = Servers(redis_path)

    @initialize(requests=RANDOMS.map(initial_requests), protocol=st.sampled_from([2, 3]))
    def begin(self, requests: list[Request], protocol: int) -> None:
        self.servers.use_protocol(protocol)
        self.servers.send(*requests)

    @rule(requests=REQUESTS)
    def one_by_one(self, requests: list[Request]) -> None:
        for request in requests:
            self.servers.send(request)

    @rule(requests=REQUESTS, last=RANDOMS.map(lambda random: random_request("database", random)))
    def pipeline(self, requests: list[Request], last: Request) -> None:
        self.servers.send(*requests, last)

    @rule(requests=REQUESTS)
    def transaction(self, requests: list[Request]) -> None:
        self.servers.send_transaction(*requests)

    @rule(requests=REQUESTS, script=st.sampled_from(CALLS))
    def scripts(self, requests: list[Request], script: bytes) -> None:
        self.servers.send(*([b"EVAL", script, b"0", *request] for request in requests))

    @rule(key=st.sampled_from(WORDS["key"]), requests=REQUESTS)
    def after_expiry(self, key: bytes, requests: list[Request]) -> None:
        self.servers.let_expire(key)
        self.servers.send(*requests)

    @rule(requests=REQUESTS)
    def after_sweep(self, requests: list[Request]) -> None:
        self.servers.check_sweep()
        self.servers.send(*requests)

    @rule(requests=REQUESTS)
    def on_both_gateways(self, requests: list[Request]) -> None:
        for request in requests * 2:
            self.servers.send(request)
        self.servers.switch_gateway()
        self.one_by_one(requests)

    @rule(requests=REQUESTS, patience=st.integers(0, 30), form=st.sampled_from(["pipeline", "transaction", "script"]))
    def time_out_and_repeat(self, requests: list[Request], patience: int, form: str) -> None:
        joined = [[b"INCR", b"repeated"], *filter(is_joined, requests)]
        if form == "pipeline":
            self.servers.send_with_timeout(patience, *joined)
        elif form == "transaction":
            self.servers.send_with_timeout(patience, [b"MULTI"], *joined, [b"EXEC"])
        else:
            self.servers.send_with_timeout(patience, [b"EVAL", CALLS[1], b"0", *joined[-1]])

    @rule(count=st.integers(1, 3))
    def pop_random_members(self, count: int) -> None:
        [size] = self.servers.send([b"SCARD", b"set"])
        if size.startswith(b":") and size != b":0":
            popped = [member[1:] for member in self.servers.ask_gateway([b"SPOP", b"set", b"%d" % count])[0][1:]]
            assert len(popped) == min(count, int(size[1:]))
            assert self.servers.ask_redis([b"SREM", b"set", *popped]) == [b":%d" % len(popped)]

    def teardown(self) -> None:
        try:
            if sys.exception() is None:  # a second failure would hide the first
                self.servers.check_sweep()
                self.servers.compare_contents()
        finally:
            self.servers.close()


def use_tiny_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the commits, names, values and times of the grammar lie on both sides of each limit."""
    entry = {"txn_keys_max": 16, "txn_bytes_max": 8192, "value_bytes_max": 4096}
    limits = entry | {"commit_keys_max": 100_000, "commit_bytes_max": 1 << 24}
    monkeypatch.setattr(leader, "LIMITS", replace(LIMITS, **entry))
    monkeypatch.setattr(
        store, "HelloReply", lambda *fields, **more: replace(HelloReply(*fields, **more), limits=fields[-1] | limits)
    )
    monkeypatch.setattr(layout, "HEAD_BYTES", len(Database(1).prefix))
    monkeypatch.setattr(layout, "NAME_BYTES_MAX", len(b"stream"))
    monkeypatch.setattr(layout, "KEY_BYTES_MAX", len(b"decimal"))
    monkeypatch.setattr(chunks, "fits", lambda size_bytes, _limits: size_bytes <= 16)
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 32)
    monkeypatch.setattr(chunks, "PAGE_CHUNKS", 8)
    monkeypatch.setattr(keyspace, "VALUE_TTL_MS_MAX", 200_000_000)
    monkeypatch.setattr(lists, "DELETES_MAX", 2)


SOAK: Final = [pytest.mark.soak, pytest.mark.timeout(1800)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limits", "examples"),
    [("default", 25), ("tiny", 10), pytest.param("default", 1000, marks=SOAK), pytest.param("tiny", 400, marks=SOAK)],
)
def test_random_commands_have_the_same_replies_and_effects_as_in_redis(
    redis_path: str, monkeypatch: pytest.MonkeyPatch, limits: str, examples: int
) -> None:
    if limits == "tiny":
        use_tiny_limits(monkeypatch)
    options = settings(
        max_examples=examples,
        stateful_step_count=25,
        suppress_health_check=[HealthCheck.too_slow],
        phases=[Phase.generate, Phase.shrink],
        report_multiple_bugs=False,
    )
    run_state_machine_as_test(lambda: Comparison(redis_path), settings=options)  # type: ignore[no-untyped-call]


def test_the_grammar_has_all_commands_that_read_or_write_data() -> None:
    names = {name.decode() for name, info in COMMAND_INFO.items() if {"readonly", "write"} & set(info.flags)}
    assert names - set(re.findall(r"\w+", GRAMMAR)) <= {"FLUSHALL", "EVALSHA_RO", "MEMORY", "OBJECT"}
