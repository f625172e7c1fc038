"""A pipeline whose repetition would do harm either commits, or is invited to repeat."""

import asyncio

import pytest

from nokv.gateway.clients.pipeline import PART_BYTES_MIN, PART_GAP_S_MAX
from nokv.gateway.request_timer import REQUEST_S, RequestTimer
from nokv.gateway.resp import Requests
from nokv.gateway.session import TOO_LATE, Session
from tests.gateway.memory_gateway import MemoryGateway, serving, words_of

PART = ["INCR n"] * (PART_BYTES_MIN // len("INCR n"))


class Client:
    def __init__(self, gateway):
        self.gateway = gateway
        self.session = Session(gateway.commands, gateway.metrics, RequestTimer(gateway.clock))

    async def send(self, *lines, waits_s=0, quiet_s=0):
        """The last reply to requests that have waited for the cluster."""
        self.session.timer.resumed()
        self.session.pipeline.received(sum(map(len, lines)), quiet_s)
        self.session.pipeline.parsed([words_of(line) for line in lines])
        self.gateway.clock.advance(waits_s)
        return (await self.gateway(*lines, session=self.session))[-1]


@pytest.fixture
async def client():
    gateway = MemoryGateway()
    async with gateway.db:
        yield Client(gateway)


@pytest.mark.parametrize("first", [["INCR n"], ["MULTI", "INCR n", "EXEC"]])
@pytest.mark.parametrize("later", [["INCR n"], ["GET n"], ["WATCH n"], ["MULTI", "INCR n", "EXEC"]])
async def test_no_reply_invites_a_repetition_after_a_commit(client, first, later):
    await client.send(*first)
    assert (await client.send(*later, waits_s=REQUEST_S + 1)).startswith("ERR ")


@pytest.mark.parametrize("later", [["INCR n"], ["BLPOP q 0"], ["MULTI", "INCR n", "EXEC"]])
async def test_nothing_commits_after_an_invitation_until_the_pipeline_ends(client, later):
    assert await client.send("GET n", waits_s=REQUEST_S + 1) == await client.send(*later) == TOO_LATE
    client.session.pipeline.drained(is_watching=False)
    assert await client.send("INCR n") == 1


async def test_a_harmless_pipeline_may_be_repeated(client):
    await client.send("SET a 1", "EXPIRE a 60")
    assert await client.send("SET b 1", waits_s=REQUEST_S + 1) == TOO_LATE


@pytest.mark.parametrize("earlier", [["INCR n"] * 2, PART, ["MULTI", *PART, "EXEC"]])
@pytest.mark.parametrize("later", [["INCR n"], ["GET n"], ["MULTI", "INCR n", "EXEC"]])
async def test_a_command_after_a_complete_pipeline_may_be_repeated(client, earlier, later):
    await client.send(*earlier)
    client.session.pipeline.drained(is_watching=False)
    assert await client.send(*later, waits_s=REQUEST_S + 1) == TOO_LATE


async def test_the_next_part_of_a_long_pipeline_is_never_invited(client):
    await client.send(*PART)
    client.session.pipeline.drained(is_watching=False)
    assert await client.send(*PART) == 2 * len(PART)
    client.session.pipeline.drained(is_watching=False)
    assert (await client.send("GET n", "GET n", waits_s=REQUEST_S + 1)).startswith("ERR ")


@pytest.mark.parametrize(("waits_s", "code"), [(0, "ERR "), (REQUEST_S + 1, "TRYAGAIN ")], ids=["committed", "refused"])
async def test_a_part_renews_the_time_for_the_next_part_unless_it_is_refused(client, waits_s, code):
    for part_waits_s in 0, waits_s:
        await client.send(*PART, waits_s=part_waits_s, quiet_s=0.6 * PART_GAP_S_MAX)
        client.session.pipeline.drained(is_watching=False)
    assert (await client.send(*PART, waits_s=REQUEST_S + 1, quiet_s=0.6 * PART_GAP_S_MAX)).startswith(code)


async def test_a_command_with_further_bytes_behind_it_counts_as_the_next_part(client):
    await client.send(*PART)
    pipeline = client.session.pipeline
    pipeline.drained(is_watching=False)
    pipeline.unparsed = Requests()
    pipeline.unparsed.feed(b"*2\r\n")
    assert pipeline.unparsed.next() is None
    assert (await client.send("INCR n", waits_s=REQUEST_S + 1)).startswith("ERR ")


async def test_a_pipeline_after_one_that_no_library_divides_may_be_repeated(client):
    await client.send(*PART[1:])
    client.session.pipeline.drained(is_watching=False)
    assert await client.send("INCR n", "INCR n", waits_s=REQUEST_S + 1) == TOO_LATE


async def test_a_pipeline_that_the_network_divides_anywhere_within_a_command_is_never_invited(monkeypatch):
    command = b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"
    async with serving() as (port, _metrics):
        for cut in range(1, len(command)):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(command + command[:cut])
            assert await reader.readline() == b":%d\r\n" % cut
            with monkeypatch.context() as outage:
                outage.setattr(RequestTimer, "left_s", lambda _: 0.0)
                writer.write(command[cut:])
                assert b"do not repeat" in await reader.readline()
            writer.close()
