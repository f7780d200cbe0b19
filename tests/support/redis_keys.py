"""Runs Redis commands on in-memory rows and decodes the replies into a readable form."""

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from shardkv.common.types import Append, Delete, Put
from shardkv.protocol.redis_segments import is_segment_key, parse_segment_key, segment_key
from shardkv.redis.commands.table import COMMANDS, Call, check_arity
from shardkv.redis.data import tree, tree_flush, values
from shardkv.redis.data.pubsub_messages import MESSAGES
from shardkv.redis.data.replies import encode
from shardkv.redis.data.rows import DATABASES, ReadRow, Rows
from shardkv.redis.data.segments import decode_segment
from shardkv.redis.data.structures import Value
from shardkv.redis.data.values import CorruptValue, decode_value
from shardkv.redis.evaluation import execute_calls, keys_to_read


def use_tiny_segments(monkeypatch: pytest.MonkeyPatch, inline_bytes: int = 30) -> None:
    """Shrink the trees' limits, so that a few dozen elements make a tree of several levels."""
    monkeypatch.setattr(values, "INLINE_BYTES_MAX", inline_bytes)
    monkeypatch.setattr(tree, "TOMBSTONES_MAX", 3)
    monkeypatch.setattr(tree, "RESORT_ABOVE", 3)
    for name, limit in {
        "ROOT_BYTES": 40,
        "ROOT_CHILDREN": 3,
        "LEAF_BYTES": 200,
        "LEAF_ITEMS": 5,
        "BRANCH_CHILDREN": 5,
        "BRANCH_PENDING_BYTES": 80,
        "CHILD_PENDING_BYTES": 60,
    }.items():
        monkeypatch.setattr(tree_flush, name, limit)


def needed(stored: dict[bytes, bytes]) -> set[bytes]:
    """Return the homes and segments that the stored collections refer to. All must exist."""
    names = set()
    for name, data in stored.items():
        value = None if is_segment_key(name) else decode_value(data)
        if isinstance(value, Value) and value.home and value.owner == name:
            assert stored[value.home] == name
            names.add(value.home)
            children = [child for each in value.trees for child in each.children]
            while children:
                if (number := children.pop().number) is not None:
                    names.add(key := segment_key(value.home, number))
                    children += getattr(decode_segment(stored[key]), "children", [])
    return names


def parse_call(words: Sequence[bytes], db: int) -> Call | None:
    """Return the call of a key command, or None. Raise `ErrorReply` for a wrong arity."""
    name = words[0].decode("ascii", "replace").lower()
    if name not in COMMANDS:
        return None
    check_arity(name, COMMANDS[name].arity, len(words))
    return Call(name, words[1:], db)


class Keys:
    """A store for one client, in which nothing expires.

    After each transaction, it checks that small values decode to what the commands left. Like a
    gateway, it collects garbage only under the homes that the transaction wrote.

    Attributes:
        stored: The stored values, by key.
        written: The total size of all values that were put or appended.
        reads: The number of rows read.
        rounds: The number of times that rows were read together.
    """

    def __init__(self, now: float = 1_700_000_000.0) -> None:
        self.stored: dict[bytes, bytes] = {}
        self.written = self.reads = self.rounds = 0
        self.now = now

    def ask(self, *words: bytes) -> Any:
        """Run one command and return its reply."""
        asked = parse_call(words, 0)
        assert asked is not None, words
        return self.run(asked)[0]

    def run(self, *calls: Call) -> list[Any]:
        """Run commands as one transaction."""
        seen: dict[bytes, ReadRow] = {}
        wanted = keys_to_read(calls, {})
        while True:
            self.rounds += 1
            for name in wanted:
                self.reads += 1
                data = self.stored.get(name)
                seen[name] = ReadRow(data, 0 if data is None else 1, None)
            rows = Rows(seen, self.now, nonce=self.rounds)
            ran = rows.run_result(execute_calls(calls, rows), {})
            if not (wanted := ran.missing):
                break
        homes = []
        for write in ran.writes:
            name = write.key
            assert isinstance(name, bytes)
            if (parsed := parse_segment_key(name)) and parsed[1] is None:
                homes.append(name)
            if isinstance(write, Delete):
                self.stored.pop(name, None)
            elif not name.startswith(MESSAGES):
                assert isinstance(write, Put | Append) and isinstance(write.value, bytes)
                old = self.stored.get(name, b"") if isinstance(write, Append) else b""
                self.stored[name] = old + write.value
                self.written += len(write.value)
                is_kept = Delete(name) not in ran.writes
                if is_kept and not parsed and not values.is_segmented(self.stored[name]):
                    db = name[1] if name[1:] and name[0] == 0 and name[1] < DATABASES else 0
                    left = rows.get(name[2:] if db else name, db)
                    assert left is not None
                    assert parts(left.value) == parts(decode_value(self.stored[name])), calls
        if homes:
            for name in self.stored.keys() - needed(self.stored):
                if name.startswith(tuple(homes)):
                    del self.stored[name]
        return ran.answers


def parts(value: Any) -> list[Any]:
    """Return a value's contents in a form that does not depend on its history."""
    if isinstance(value, CorruptValue):
        return [value.data]
    return [*value.as_effects()] if isinstance(value, Value) else [value]


def read(answer: bytes) -> str:
    """Format a RESP2 reply as text: `(nil)`, `5`, `"five"`, `["a", 1]`, `OK`, `ERR ...`."""
    return _read(_Bytes(answer))


class _Bytes:
    def __init__(self, data: bytes) -> None:
        self.data = data

    def line(self) -> bytes:
        line, _, self.data = self.data.partition(b"\r\n")
        return line

    def take(self, count: int) -> bytes:
        taken, self.data = self.data[:count], self.data[count + 2 :]
        return taken


def _read(data: _Bytes) -> str:
    line = data.line()
    kind, rest = line[:1], line[1:]
    if kind == b"*" and rest != b"-1":
        return "[" + ", ".join([_read(data) for _ in range(int(rest))]) + "]"
    if kind == b"$" and rest != b"-1":
        return '"' + data.take(int(rest)).decode("utf-8", "backslashreplace") + '"'
    return "(nil)" if rest == b"-1" and kind in b"*$" else rest.decode()


def format_reply(answer: Any) -> str:
    """Format an unencoded reply as `read` does."""
    return read(encode(answer, 2))


def session(text: str) -> Iterator[tuple[str, str]]:
    """Parse a file of commands, each followed by its expected reply."""
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    return zip([line.removeprefix("> ") for line in lines[::2]], lines[1::2], strict=True)
