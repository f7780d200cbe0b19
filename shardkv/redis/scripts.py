"""The Lua script cache and the pool of script worker processes.

Scripts run in a separate process that receives the rows they need. A script that never finishes or
exhausts memory can therefore be killed without having changed anything.

A worker runs a whole transaction, as `executor.py` does for commands without scripts. It receives
the commands and the rows that were read, requests any other rows that a script turns out to need,
and returns the replies, version checks and writes.

A worker only ever serves one user. A script that exploited a bug in the interpreter could persist
in its process and read or alter later runs, so those runs must not belong to another user.
"""

import asyncio
import hashlib
import logging
import os
import sys
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from typing import Final

from shardkv.common.limits import KIB, MIB
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import ReadRow, RunResult
from shardkv.redis.script_frames import (
    HEAD,
    ROW_REQUEST,
    RowRequest,
    decode_result,
    decode_row_request,
    encode_calls,
    encode_rows,
)
from shardkv.settings import sources
from shardkv.util.text import shown

log = logging.getLogger("shardkv.redis")
SECONDS_MAX: Final = 5.0
"""Time limit for a script, including the other commands in its transaction.

Up to a script's latest row request, only its CPU time counts. Neither the store nor the round trips
to the gateway on a busy machine can therefore use up the limit.
"""
BATCH_SECONDS: Final = 0.5
BATCH_SECONDS_PER_COMMAND: Final = 0.02
"""Commands that are only batched share a shorter limit. If they exceed it, they run separately."""
RUNNING_MAX: Final = 2
"""Number of workers that run concurrently, so that one slow script does not block the others."""
BUSY_MAX: Final = 8
"""Maximum number of workers that are running a script or waiting for its rows."""
IDLE_MAX: Final = 16
"""Maximum number of idle workers across all users. The least recently used one is stopped."""
RUNS_MAX: Final = 20_000
"""A worker is stopped after this many runs, to release its memory."""
TEXTS_BYTES_MAX: Final = 16 * MIB
NO_LUA: Final = (
    "scripts are unavailable because the Python package lupa (with Lua 5.1) is not installed, so "
    "locks and job queues that use EVAL will fail; run `pip install lupa` in the gateway's "
    "environment"
)
DISABLED: Final = (
    "scripts are disabled on this gateway, so locks and job queues that use EVAL will fail; "
    "restart it without --no-scripts to enable them"
)
_INHERITED: Final = ("LD_LIBRARY_PATH", "PYTHONHOME")

type Load = Callable[[RowRequest], Awaitable[Mapping[bytes, ReadRow]]]
"""Reads the rows that a script requests."""


class Scripts:
    """One user's script cache, keyed by SHA-1 hash.

    Args:
        pool: The gateway's worker pool, which the caller closes. None creates a private pool.
    """

    def __init__(self, pool: "ScriptWorkerPool | None" = None) -> None:
        self._texts: OrderedDict[bytes, bytes] = OrderedDict()
        self._bytes = 0
        self._pool = pool or ScriptWorkerPool()
        self._user = _User()

    async def run(
        self,
        calls: Sequence[Call],
        seen: Mapping[bytes, ReadRow],
        now: float,
        watched: Mapping[bytes, int],
        load: Load,
        *,
        is_batch: bool = False,
    ) -> RunResult:
        """Run commands on these rows in a worker process.

        Args:
            is_batch: Whether the caller runs the commands separately if they fail together.

        Raises:
            ErrorReply: The commands took too long, or cannot run as one transaction.
        """
        request = encode_calls([self._resolve_hash(call) for call in calls], seen, now, watched)
        seconds = SECONDS_MAX
        if is_batch:
            seconds = min(seconds, BATCH_SECONDS + BATCH_SECONDS_PER_COMMAND * len(calls))
        return decode_result(await self._pool.execute(self._user, request, load, seconds))

    def _resolve_hash(self, call: Call) -> Call:
        """Update the script cache for a command, and replace a script's hash with its source."""
        if call.name in ("eval", "eval_ro"):
            self._cache_source(call.args[0])
        elif call.name in ("evalsha", "evalsha_ro"):
            text = self._get_source(call.args[0])
            if text is not None:
                return call._replace(name=call.name.replace("sha", ""), args=[text, *call.args[1:]])
        elif call.name == "script":
            word, *words = call.args
            if word.upper() == b"EXISTS":
                known = [b"+" if self._get_source(sha) is not None else b"-" for sha in words]
                return call._replace(args=[word, *known])
            if b" ".join(call.args).upper() in (b"FLUSH", b"FLUSH SYNC", b"FLUSH ASYNC"):
                self._texts.clear()
                self._bytes = 0
            elif word.upper() == b"LOAD" and len(words) == 1:
                self._cache_source(words[0])
        return call

    def _get_source(self, sha: bytes) -> bytes | None:
        text = self._texts.get(sha.lower())
        if text is not None:
            self._texts.move_to_end(sha.lower())
        return text

    def _cache_source(self, text: bytes) -> None:
        sha = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
        if sha not in self._texts:
            self._texts[sha] = text
            self._bytes += len(text)
        self._texts.move_to_end(sha)
        while self._bytes > TEXTS_BYTES_MAX:
            _, evicted = self._texts.popitem(last=False)
            self._bytes -= len(evicted)

    async def close(self) -> None:
        """Stop this user's workers."""
        await self._pool.release(self._user)


def has_lua() -> bool:
    """Return whether the interpreter is installed. Some builds of lupa omit Lua 5.1."""
    return find_spec("lupa") is not None and find_spec("lupa.lua51") is not None


class _User:
    """The identity that a worker is bound to for its whole lifetime."""

    is_closed = False


class ScriptWorkerPool:
    """The pool of script workers. It limits their number and never shares one between users.

    Args:
        enabled: If false, every script is rejected and no process is started.
    """

    def __init__(self, *, enabled: bool = True) -> None:
        self._enabled = enabled
        self._idle: list[_ScriptWorker] = []  # Least recently used first.
        self._running = asyncio.Semaphore(RUNNING_MAX)
        self._busy = asyncio.Semaphore(BUSY_MAX)

    async def execute(self, user: _User, request: bytes, load: Load, seconds: float) -> bytes:
        """Send a request to one of the user's workers and return its result.

        Any exception of `load` ends the run and is passed on.

        Raises:
            ErrorReply: Scripts are unavailable, or this one exceeded a limit.
        """
        if not self._enabled:
            raise ErrorReply(f"ERR {DISABLED}")
        async with self._busy:
            worker = self._take_idle(user) or await _ScriptWorker.spawn(user)
            worker.runs += 1
            try:
                reply = await self._resume(worker, request, seconds)
                while reply.startswith(ROW_REQUEST):
                    row_request = decode_row_request(reply)
                    left = seconds - row_request.cpu_seconds
                    try:
                        rows = await load(row_request)
                    except Exception:
                        # Without its rows the run ends, which is cheaper than a new process.
                        with suppress(ErrorReply):
                            await self._resume(worker, encode_rows({}), left)
                        raise
                    reply = await self._resume(worker, encode_rows(rows), left)
            finally:
                await self._return_worker(worker)
        return reply

    async def _resume(self, worker: "_ScriptWorker", message: bytes, seconds: float) -> bytes:
        """Let a worker run until it requests rows or finishes, and return its message."""
        async with self._running:
            try:
                async with asyncio.timeout(seconds):
                    return await worker.exchange(message)
            except TimeoutError:
                raise ErrorReply(
                    f"ERR script exceeded the time limit of {SECONDS_MAX:.0f} seconds; no "
                    "changes were made"
                ) from None
            except asyncio.IncompleteReadError, ConnectionError:
                raise ErrorReply(
                    "ERR script exceeded the memory limit; no changes were made"
                ) from None

    def _take_idle(self, user: _User) -> "_ScriptWorker | None":
        for worker in reversed(self._idle):
            if worker.user is user:
                self._idle.remove(worker)
                return worker
        return None

    async def _return_worker(self, worker: "_ScriptWorker") -> None:
        if not worker.is_idle or worker.runs >= RUNS_MAX or worker.user.is_closed:
            await worker.kill()
            return
        self._idle.append(worker)
        if len(self._idle) > IDLE_MAX:
            await self._idle.pop(0).kill()

    async def release(self, user: _User) -> None:
        """Stop the user's idle workers now, and the busy ones when they finish."""
        user.is_closed = True
        while (worker := self._take_idle(user)) is not None:
            await worker.kill()

    async def close(self) -> None:
        while self._idle:
            await self._idle.pop().kill()


class _ScriptWorker:
    """One script worker process."""

    def __init__(self, process: asyncio.subprocess.Process, user: _User) -> None:
        assert process.stdin and process.stdout and process.stderr
        self._process = process
        self._stdin = process.stdin
        self._stdout = process.stdout
        self._last_error = asyncio.ensure_future(_log_errors(process.stderr))
        self.user: Final = user
        self.is_idle = True
        self.runs = 0

    @classmethod
    async def spawn(cls, user: _User) -> "_ScriptWorker":
        if not has_lua():
            raise ErrorReply(f"ERR {NO_LUA}")
        # The gateway's environment may hold secrets, so only pass what Python needs to start.
        needed = {name: text for name, text in sources.environment().items() if name in _INHERITED}
        try:
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-P",
                "-m",
                "shardkv.redis.script_process",
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,  # The gateway's own may be a terminal or a socket.
                env={**needed, "PYTHONPATH": os.pathsep.join(sys.path)},
            )
        except OSError as error:  # For example, the gateway is out of file descriptors.
            raise ErrorReply(f"ERR cannot start a script worker: {error.strerror}") from error
        worker = cls(process, user)
        try:
            await worker._stdout.readexactly(1)  # Wait for the ready signal.
        except asyncio.IncompleteReadError:
            await worker.kill()
            reason = await worker._last_error
            raise ErrorReply(f"ERR cannot start a script worker: {reason}") from None
        # The client has disconnected, and nothing else refers to this process.
        except asyncio.CancelledError:
            await worker.kill()
            raise
        return worker

    async def exchange(self, request: bytes) -> bytes:
        self.is_idle = False
        self._stdin.write(HEAD.pack(len(request)))
        self._stdin.write(request)
        await self._stdin.drain()
        (size,) = HEAD.unpack(await self._stdout.readexactly(HEAD.size))
        reply = await self._stdout.readexactly(size)
        self.is_idle = not reply.startswith(ROW_REQUEST)
        return reply

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        self._stdin.close()
        await self._process.wait()


async def _log_errors(stream: asyncio.StreamReader) -> str:
    """Log a worker's standard error until it ends, and return the last line."""
    line = "it exited without a message"
    while data := await stream.read(64 * KIB):
        for line in [shown(text, KIB) for text in data.splitlines() if text]:
            log.warning("script worker: %s", line)
    return line
