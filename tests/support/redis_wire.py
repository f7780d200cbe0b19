"""Provides a Redis client that exposes raw replies, and a real Redis server for comparison."""

import asyncio
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shardkv.redis.data.replies import encode
from tests.support.ports import free_port
from tests.support.processes import wait_for


class Marked(NamedTuple):
    """A reply other than a string, integer or array, with its type byte (`-` for an error)."""

    mark: str
    value: Any


def is_error(answer: Any, word: str = "") -> bool:
    return isinstance(answer, Marked) and answer.mark == "-" and answer.value.startswith(word)


class Wire:
    """One connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def ask(self, *words: bytes | str) -> Any:
        (answer,) = await self.ask_all([words])
        return answer

    async def ask_all(self, commands: Sequence[Sequence[bytes | str]]) -> list[Any]:
        """Send the commands in one pipeline."""
        texts = [[w.encode() if isinstance(w, str) else w for w in words] for words in commands]
        self.writer.write(b"".join(map(encode, texts)))
        return [await self.read() for _ in commands]

    async def read(self) -> Any:
        line = await self.reader.readuntil(b"\r\n")
        mark, rest = chr(line[0]), line[1:-2]
        if mark == ":":
            return int(rest)
        if mark not in "$=*~%>" or rest == b"-1":
            return Marked(mark, rest.decode("utf-8", "replace"))
        if mark in "$=":
            return (await self.reader.readexactly(int(rest) + 2))[:-2]
        items = [await self.read() for _ in range(int(rest) * (2 if mark == "%" else 1))]
        return items if mark == "*" else Marked(mark, items)


@asynccontextmanager
async def wired(port: int, **more: Any) -> AsyncIterator[Wire]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, **more)
    try:
        yield Wire(reader, writer)
    finally:
        writer.transport.abort()
        await asyncio.sleep(0)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def real_server(directory: Path) -> Iterator[int]:
    """Run Redis 7.0 during the block and yield its port. Skip the test if it is not installed."""
    program = shutil.which("redis-server")
    if program is None:
        pytest.skip("redis-server is not here: `apt-get install redis-server` on Debian 12")
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    if "v=7.0." not in said:
        pytest.skip(f"the answers are those of Redis 7.0, and this is {said.strip()}")
    port = free_port()
    words = [program, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", directory]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as server:
        try:
            wait_for(lambda: listens(port), "redis-server")
            yield port
        finally:
            server.kill()
