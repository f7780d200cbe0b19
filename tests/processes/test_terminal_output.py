"""Tests that stored keys and values cannot control a terminal, and reach a pipe unchanged."""

import pytest

import shardkv
from tests.support.internal_rows import raw_rows
from tests.support.redis_keys import Keys
from tests.support.terminal import Terminal

pytestmark = pytest.mark.long

TITLE = "\x1b]0;title\x07\x9b2J\u202e"
KEY, FILE, VALUE = f"tty/{TITLE}/k", f"tty/{TITLE}/file", f"a\tb\\c\n{TITLE}\r"


@pytest.fixture(scope="module", autouse=True)
def stored(cluster):
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many({KEY: VALUE, f"{{{KEY}}}/copy/{1:016x}": VALUE})
        with kv.files.open(FILE, "wb") as file:
            file.write(VALUE.encode())


def on_terminal(cluster, line):
    words = [{"KEY": KEY, "FILE": FILE}.get(word, word) for word in line.split()]
    endpoints = ",".join(cluster.endpoints)
    with Terminal(words, columns=200, lines=24, SHARDKV_ENDPOINTS=endpoints) as terminal:
        assert terminal.ends() == 0, terminal.output
        return terminal.output.decode().replace("\r\n", "\n")


@pytest.mark.parametrize("line", ["get KEY", "files get FILE -", "files get FILE /dev/stdout"])
def test_a_value_is_escaped_only_on_a_terminal(cluster, line):
    shown = on_terminal(cluster, line).removesuffix("\n")
    piped = cluster.cli(*[{"KEY": KEY, "FILE": FILE}.get(word, word) for word in line.split()])

    assert shown == "a\tb\\c\n" + r"\x1b]0;title\x07\u009b2J\u202e\r"
    assert piped.out == VALUE.encode()


def test_a_redis_collection_is_described_on_a_terminal_and_refused_in_a_pipe(cluster):
    redis = Keys()
    redis.ask(b"RPUSH", b"tty-list", b"a")
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many(raw_rows(redis.stored))

    assert on_terminal(cluster, "get tty-list") == "RPUSH a\n"
    piped = cluster.cli("get", "tty-list")
    assert (piped.status, piped.out) == (1, b"") and "is a Redis collection" in piped.err


@pytest.mark.parametrize(
    "line",
    [
        *("get KEY --all", "get KEY --json", "list tty/ --values --all", "list tty/ --copies"),
        *("snapshot KEY", "watch tty/ --existing --limit 1", "files ls tty/", "du tty/"),
        *("txn --delete FILE --if-there KEY", "delete FILE --report"),
    ],
)
def test_no_command_prints_a_stored_control_character(cluster, line):
    shown = on_terminal(cluster, line)

    assert "title" in shown
    assert not any(part in shown for part in ("\x1b]", "\x07", "\x9b", "\u202e")), shown
