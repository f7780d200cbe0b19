"""Tests for parsing Redis requests that arrive complete or in fragments."""

import pytest

from shardkv.redis.parsing import (
    LINE_BYTES_MAX,
    SKIPPED_BYTES_MAX,
    MalformedRequest,
    Parser,
    split_inline,
)

STREAM = (
    b"*2\r\n$2\r\n\na\r\n$2\r\nb\r\r\n"
    b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$6\r\n\r\n*1\r\n\r\n"
    b"PING\r\n\r\n*0\r\n*-1\r\nset b 'x y' \"\\x41\\n\"\n"
    b"*2\r\n$0\r\n\r\n$3\r\nend\r\n"
)
REQUESTS = [
    [b"\na", b"b\r"],
    [b"SET", b"a", b"\r\n*1\r\n"],
    [b"PING"],
    [b"set", b"b", b"x y", b"A\n"],
    [b"", b"end"],
]


@pytest.mark.parametrize("size", [1, 2, 3, 7, 20, 1000])
def test_parsing_is_independent_of_fragment_size(size: int) -> None:
    parser, found = Parser(), list[list[bytes]]()
    for at in range(0, len(STREAM), size):
        parser.feed(STREAM[at : at + size], found)

    assert found == REQUESTS
    assert parser.is_idle


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"*x\r\n", "multibulk"),
        (b"*%d\r\n" % 2**31, "multibulk"),
        (b"*1" * 40, "multibulk"),
        (b"*1\r\n:1\r\n", "expected '\\$', got ':'"),
        (b"*1\r\n$-1\r\n", "bulk length"),
        (b"*1\r\n$%d\r\n" % (SKIPPED_BYTES_MAX + 1), "bulk length"),
        (b"x" * (LINE_BYTES_MAX + 1), "too big inline"),
        (b"get 'a\r\n", "unbalanced"),
        (b"get 'a'b\r\n", "unbalanced"),
    ],
)
def test_malformed_request_is_rejected_before_it_is_buffered(data: bytes, why: str) -> None:
    found: list[list[bytes]] = []
    with pytest.raises(MalformedRequest, match=why):
        Parser().feed(b"PING\r\n" + data, found)

    assert found == [[b"PING"]], "what came before it is answered"


def test_unauthenticated_requests_have_small_size_limits() -> None:
    parser = Parser()
    parser.is_unauthenticated = True
    parser.feed(b"*3\r\n$4\r\nAUTH\r\n$3\r\nada\r\n$1\r\nx\r\n", [])
    for much in (b"*11\r\n", b"*1\r\n$20000\r\n"):
        parser.feed(much, [])
        assert parser.stalled.startswith("unauthenticated")
        parser = Parser()
        parser.is_unauthenticated = True


def test_inline_command_is_split_with_quotes_and_escapes() -> None:
    assert split_inline(b"""a "b c" 'd\\'e' "\\"\\x00" """) == [b"a", b"b c", b"d'e", b'"\0']
