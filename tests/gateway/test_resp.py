"""The parser finds the same requests wherever the bytes are cut, and reports invalid bytes with the texts of Redis."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.gateway import resp
from nokv.gateway.resp import NO_LIST, OK, ErrorReply, ProtocolError, Reply, Requests, Status, Text, encode


def wire(request: list[bytes]) -> bytes:
    """A request as clients send it."""
    return b"*%d\r\n" % len(request) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in request)


def taken(requests: Requests) -> list[list[bytes]]:
    found = []
    while (request := requests.next()) is not None:
        found.append(request)
    return found


@pytest.mark.soak
@given(st.lists(st.lists(st.binary(max_size=30), min_size=1, max_size=5), max_size=6), st.data())
def test_the_parser_finds_the_same_requests_wherever_the_bytes_are_cut(
    sent: list[list[bytes]], data: st.DataObject
) -> None:
    rest, requests, found = b"".join(map(wire, sent)), Requests(), []
    while rest:
        size = data.draw(st.integers(1, len(rest)))
        requests.feed(rest[:size])
        rest = rest[size:]
        found += taken(requests)
    assert found == sent


def test_inline_commands_may_stand_between_arrays() -> None:
    """Empty lines and empty arrays are ignored."""
    requests = Requests()
    requests.feed(b'PING\r\n\r\n*0\r\n*-1\r\nset a "b c"\n' + wire([b"GET", b"a"]) + b"ec")
    assert taken(requests) == [[b"PING"], [b"set", b"a", b"b c"], [b"GET", b"a"]]
    requests.feed(b"ho \xff\r\n")
    assert taken(requests) == [[b"echo", b"\xff"]]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"  PING\t a  ", [b"PING", b"a"]),
        (rb""""a\x41\n\"b\q" 'a\x41\'b' a\x41""", [b'aA\n"bq', rb"a\x41'b", rb"a\x41"]),
        (rb"""a"b c" "" """, [b"ab c", b""]),
        (b""""it's" '"' """, [b"it's", b'"']),
    ],
)
def test_quotes_of_inline_commands_have_the_rules_of_redis(line: bytes, words: list[bytes]) -> None:
    requests = Requests()
    requests.feed(line + b"\r\n")
    assert taken(requests) == [words]


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (b"*x\r\n", "invalid multibulk length"),
        (b"*2147483648\r\n", "invalid multibulk length"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n$99999999999999999999999\r\n", "invalid bulk length"),
        (b"*1\r\n$536870913\r\n", "invalid bulk length"),
        (b"*1\r\n$\r\n", "invalid bulk length"),
        (b'set a "b\r\n', "unbalanced quotes in request"),
        (b"set a 'b\\'\r\n", "unbalanced quotes in request"),
        (b'set a "b"c\r\n', "unbalanced quotes in request"),
        (b"x" * 70_000, "too big inline request"),
    ],
)
def test_invalid_bytes_are_refused_with_the_text_of_redis(data: bytes, fault: str) -> None:
    requests = Requests()
    requests.feed(wire([b"GET", b"a"]) + data)
    assert requests.next() == [b"GET", b"a"]
    with pytest.raises(ProtocolError) as caught:
        requests.next()
    assert str(caught.value) == fault


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ([b"x" * 5000], b"5000 bytes in an argument exceed the limit of 500"),
        ([b"x" * 400] * 20, b"1200 bytes or more in a request exceed the limit of 1000"),
        ([b"x"] * 1000, b"1000 arguments in a request exceed the limit of 100"),
    ],
)
@pytest.mark.parametrize("step", [1, 7, 100])
def test_an_oversized_request_is_discarded_while_it_arrives(
    monkeypatch: pytest.MonkeyPatch, words: list[bytes], error: bytes, step: int
) -> None:
    for name, limit in ("ARGUMENT_BYTES_MAX", 500), ("REQUEST_BYTES_MAX", 1000), ("ARGUMENTS_MAX", 100):
        monkeypatch.setattr(resp, name, limit)
    data, requests, found = wire(words) + wire([b"PING"]), Requests(), []
    for at in range(0, len(data), step):
        requests.feed(data[at : at + step])
        found += taken(requests)
        assert requests.held_bytes < 2000
    assert isinstance(found[0], resp.Oversized) and error in found[0][1]
    assert found[1:] == [[b"PING"]]


@pytest.mark.parametrize(
    ("reply", "two", "three"),
    [
        (OK, b"+OK\r\n", b"+OK\r\n"),
        (Status("PONG"), b"+PONG\r\n", b"+PONG\r\n"),
        (ErrorReply("ERR a\r\nb"), b"-ERR a  b\r\n", b"-ERR a  b\r\n"),
        (-7, b":-7\r\n", b":-7\r\n"),
        (b"a\r\nb", b"$4\r\na\r\nb\r\n", b"$4\r\na\r\nb\r\n"),
        (None, b"$-1\r\n", b"_\r\n"),
        (NO_LIST, b"*-1\r\n", b"_\r\n"),
        (Text(b"a"), b"$1\r\na\r\n", b"=5\r\ntxt:a\r\n"),
        ([b"a", None, 1], b"*3\r\n$1\r\na\r\n$-1\r\n:1\r\n", b"*3\r\n$1\r\na\r\n_\r\n:1\r\n"),
        ({b"a": []}, b"*2\r\n$1\r\na\r\n*0\r\n", b"%1\r\n$1\r\na\r\n*0\r\n"),
    ],
)
def test_replies_have_the_format_of_their_protocol_version(reply: Reply, two: bytes, three: bytes) -> None:
    assert (encode(reply, 2), encode(reply, 3)) == (two, three)


@pytest.mark.parametrize("number", range(5))
def test_both_parsers_return_the_same_requests_however_the_bytes_arrive(number: int) -> None:
    random, words = Random(number), [b"", b"a", b"*1", b"$1", b"\r", b"\n", b"\r\n", b"a\r\n$1\r\nb", b"x" * 3000]
    sent = [random.choices(words, k=random.randint(1, 3)) for _ in range(200)]
    data, requests, found = b"".join(encode(request, 2) for request in sent), Requests(), []
    while data:
        size = random.choice((1, 7, 100, 9000))
        requests.feed(data[:size])
        data = data[size:]
        while more := requests.next_short(3) or list(filter(None, [requests.next()])):
            found += more
    assert found == sent
