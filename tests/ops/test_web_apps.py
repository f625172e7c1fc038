"""The program `web-apps` notices the faults that it looks for. A run is in tests/processes/test_cluster_programs.py."""

import asyncio

import pytest

from ops.cluster_tests.web_apps.run import GROWTH_MAX, Load, Options, ServerReport, faults_of_growth

pytestmark = pytest.mark.slow

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n"


@pytest.mark.parametrize(
    ("response", "outcome"),
    [
        (CHUNKED + b"0\r\n\r\n", "wrong or incomplete"),
        (CHUNKED, "aborted"),
        (b"HTTP/1.1 503 Unavailable\r\nContent-Length: 0\r\n\r\n", "503"),
    ],
)
async def test_a_short_export_is_told_from_an_export_with_an_error(response: bytes, outcome: str) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        load = Load(server.sockets[0].getsockname()[1], Options())

        assert await load.outcome_of("export") == outcome


def test_growth_from_the_first_round_to_the_last_is_a_fault() -> None:
    report = ServerReport(descriptors=[30, 40, 31 + GROWTH_MAX], threads=[10, 200, 10 + GROWTH_MAX])

    assert faults_of_growth(report) == [f"the descriptors have grown: {report.descriptors}"]
