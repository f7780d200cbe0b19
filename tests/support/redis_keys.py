"""Runs Redis commands on in-memory rows and decodes the replies into a readable form."""

from collections.abc import Iterator
from typing import Any

from shardkv.redis.commands.table import Call, call
from shardkv.redis.data.list_segments import is_piece
from shardkv.redis.data.pubsub_messages import MESSAGES
from shardkv.redis.data.replies import encode
from shardkv.redis.data.rows import ReadRow, Rows
from shardkv.redis.data.structures import Value
from shardkv.redis.data.values import CorruptValue, decode_value
from shardkv.redis.executor import execute_calls, keys_to_read
from shardkv.types import Append, Delete, Put


class Keys:
    """A store of one client, in which nothing ever ends. After each transaction it makes sure that
    what is stored is what the commands left.

    Attributes:
        stored: What lies in it.
        written: Bytes of all values that were put or appended.
    """

    def __init__(self, now: float = 1_700_000_000.0) -> None:
        self.stored: dict[bytes, bytes] = {}
        self.written = 0
        self.now = now

    def ask(self, *words: bytes) -> Any:
        """The answer to one command."""
        asked = call(words, 0)
        assert asked is not None, words
        return self.run(asked)[0]

    def run(self, *calls: Call) -> list[Any]:
        """Run commands as one transaction."""
        seen: dict[bytes, ReadRow] = {}
        wanted = keys_to_read(calls, {})
        while True:
            for name in wanted:
                data = self.stored.get(name)
                seen[name] = ReadRow(data, 0 if data is None else 1, None)
            rows = Rows(seen, self.now)
            answers = execute_calls(calls, rows)
            if not (wanted := rows.missing):
                break
        for write in rows.commit({})[1]:
            name = write.key
            assert isinstance(name, bytes)
            if name.startswith(MESSAGES):
                continue
            if isinstance(write, Delete):
                self.stored.pop(name, None)
                continue
            assert isinstance(write, Put | Append) and isinstance(write.value, bytes)
            old = self.stored.get(name, b"") if isinstance(write, Append) else b""
            self.stored[name] = old + write.value
            self.written += len(write.value)
            if is_piece(name):
                continue
            left = rows.get(name)
            assert left is not None and parts(left.value) == parts(
                decode_value(self.stored[name])
            ), calls
        return answers


def parts(value: Any) -> list[Any]:
    """What makes a value, whatever was done to it."""
    if isinstance(value, CorruptValue):
        return [value.data]
    return [*value.anew()] if isinstance(value, Value) else [value]


def read(answer: bytes) -> str:
    """An answer of version 2 as text: `(nil)`, `5`, `"five"`, `["a", 1]`, `OK`, `ERR ...`."""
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


def told(answer: Any) -> str:
    """The same for an answer that was not sent."""
    return read(encode(answer, 2))


def session(text: str) -> Iterator[tuple[str, str]]:
    """Commands with the answers below them, from a file of such."""
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    return zip([line.removeprefix("> ") for line in lines[::2]], lines[1::2], strict=True)
