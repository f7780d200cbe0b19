"""Lab 2: a single key/value server that never restarts, and a lock built on it.

Each edition has its own server and clerk. Both servers use the production storage format.

- 2024 (`KVServer`, `Clerk`): Put, Append and Get are executed exactly once, however often requests
  and replies are lost. A clerk opens a session in the production session table
  (`raft/host/sessions.py`) on its first write. It has one call in flight at a time, so each new
  call acknowledges the previous one. Append returns the previous value, which the server keeps with
  the session until its next write. Gets leave no state behind.
- 2025 (`VersionedServer`, `VersionedClerk`): A Put specifies the version that it replaces. Retries
  are therefore harmless, and the server keeps no per-client state. In exchange, a clerk whose first
  reply was lost cannot always tell whether its Put was applied (ErrMaybe). `Lock` handles that
  case.
"""

import asyncio
from collections.abc import Iterator, Mapping
from random import Random
from typing import Any, Final

import msgpack

from labrpc.sim.labnet import Handler, LabEnd, LabServer
from labs.kv import NO_KEY, Err, Read
from raft.disk.overlay import Overlay
from raft.host.sessions import RecordedResult, SequenceCheck, SessionTable, digest
from shardkv.group.statemachine.rows import decode_row, encode_row, row_version

GET, PUT, APPEND, OPEN = "KVServer.Get", "KVServer.Put", "KVServer.Append", "KVServer.Open"
DATA, SESSIONS, BEFORE = b"d", b"t", b"b"
SESSIONS_MAX: Final = 2**32 - 1
RETRY_SECONDS: Final = 0.1
"""The delay between two attempts by a versioned clerk."""
LOCK_SECONDS_MAX: Final = 0.02
"""The maximum delay before a waiting client polls the lock again."""


class MemoryRows:
    """In-memory storage for a server that never restarts."""

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes] = {}

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return the records with `lo <= key < hi` in key order or reversed, by a full scan."""
        keys = sorted((key for key in self._rows if lo <= key < hi), reverse=reverse)
        return iter([(key, self._rows[key]) for key in keys])

    def commit(self, overlay: Overlay) -> None:
        for key, value in overlay.writes():
            if value is None:
                self._rows.pop(key, None)
            else:
                self._rows[key] = value


# 2024


class KVServer:
    """The 2024 server. Its handlers are synchronous, so they run one at a time."""

    def __init__(self) -> None:
        self._rows = MemoryRows()
        self._sessions = SessionTable(SESSIONS, window=1, sessions_max=SESSIONS_MAX)

    @property
    def server(self) -> LabServer:
        return LabServer({GET: self._get, OPEN: self._open, PUT: self._put, APPEND: self._append})

    def _get(self, body: bytes) -> bytes:
        return self._rows.get(DATA + body) or b""

    def _open(self, body: bytes) -> bytes:
        overlay = Overlay(self._rows)
        session = self._sessions.open(overlay)
        self._rows.commit(overlay)
        return _pack(session)

    def _put(self, body: bytes) -> bytes:
        self._write(body, append=False)
        return b""

    def _append(self, body: bytes) -> bytes:
        return self._write(body, append=True)

    def _write(self, body: bytes, *, append: bool) -> bytes:
        """Execute a write unless it is a duplicate, and return the reply.

        The write and its deduplication record are committed in one batch. A late request that the
        clerk has since acknowledged gets an empty reply, which no caller is waiting for.
        """
        session, seq, key, value = msgpack.unpackb(body)
        rows, sessions = Overlay(self._rows), self._sessions
        command = digest(b"append" if append else b"put", key, value)
        # The clerk has no other call in flight, so `seq` is also its lowest unacknowledged number.
        outcome = sessions.check(rows, session, seq, seq, command)
        before_key = BEFORE + session.to_bytes(8, "big")
        if outcome is SequenceCheck.FRESH:
            before = rows.get(DATA + key) or b"" if append else b""
            rows.put(DATA + key, before + value)
            rows.delete(before_key)
            if append:
                rows.put(before_key, before)
            sessions.record(rows, session, seq, seq, command, b"")
            self._rows.commit(rows)
            return before
        assert isinstance(outcome, RecordedResult) or outcome is SequenceCheck.STALE, outcome
        return rows.get(before_key) or b"" if isinstance(outcome, RecordedResult) else b""


class Clerk:
    """A 2024 clerk. It makes one call at a time and retries until it gets a reply.

    Args:
        end: The endpoint for the server.
    """

    __slots__ = ("_end", "_seq", "_session")

    def __init__(self, end: LabEnd) -> None:
        self._end = end
        self._session = self._seq = 0

    async def get(self, key: str) -> str:
        """Return the key's value, or "" if the key does not exist."""
        return (await self._ask(GET, key.encode())).decode()

    async def put(self, key: str, value: str) -> None:
        await self._write(PUT, key, value)

    async def append(self, key: str, value: str) -> str:
        """Append to the key's value and return the previous value."""
        return (await self._write(APPEND, key, value)).decode()

    async def close(self) -> None:
        """Do nothing, because a call returns only when it has a reply."""

    async def _write(self, method: str, key: str, value: str) -> bytes:
        if not self._session:
            self._session = msgpack.unpackb(await self._ask(OPEN, b""))
        self._seq += 1
        body = _pack((self._session, self._seq, key.encode(), value.encode()))
        return await self._ask(method, body)

    async def _ask(self, method: str, body: bytes) -> bytes:
        while (answer := await self._end.call(method, body)) is None:
            pass  # no backoff needed, since the network delays each failure
        return answer


# 2025


class VersionedServer:
    """The 2025 server, which stores keys and versions but no per-client state."""

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes] = {}

    @property
    def server(self) -> LabServer:
        handlers: Mapping[str, Handler] = {GET: self._get, PUT: self._put}
        return LabServer(handlers)

    def _get(self, body: bytes) -> bytes:
        row = self._rows.get(body)
        return _pack(None if row is None else decode_row(body, row))

    def _put(self, body: bytes) -> bytes:
        key, value, version = msgpack.unpackb(body)
        row = self._rows.get(key)
        now = 0 if row is None else row_version(key, row)
        if version != now:
            return _pack((Err.VERSION if now else Err.NO_KEY).value)
        self._rows[key] = encode_row(version + 1, value)
        return _pack(Err.OK.value)


class VersionedClerk:
    """A 2025 clerk. It makes one call at a time and retries until it gets a reply.

    Args:
        end: The endpoint for the server.
    """

    __slots__ = ("_end",)

    def __init__(self, end: LabEnd) -> None:
        self._end = end

    async def get(self, key: str) -> Read:
        answer, _ = await self._ask(GET, key.encode())
        row = msgpack.unpackb(answer)
        return NO_KEY if row is None else Read(row[0].decode(), row[1], Err.OK)

    async def put(self, key: str, value: str, version: int) -> Err:
        """Write the key if its version is `version`, which is 0 for a key that does not exist.

        The first reply determines the result. However, ErrVersion in reply to a retry may have been
        caused by an earlier attempt whose reply was lost, so it is reported as `MAYBE`.
        """
        body = _pack((key.encode(), value.encode(), version))
        answer, repeated = await self._ask(PUT, body)
        err = Err(msgpack.unpackb(answer))
        return Err.MAYBE if err is Err.VERSION and repeated else err

    async def close(self) -> None:
        """Do nothing, because a call returns only when it has a reply."""

    async def _ask(self, method: str, body: bytes) -> tuple[bytes, bool]:
        """Retry until there is a reply. Return it, and whether the request had to be resent."""
        repeated = False
        while True:
            answer = await self._end.call(method, body)
            if answer is not None:
                return answer, repeated
            repeated = True
            await asyncio.sleep(RETRY_SECONDS)


class Lock:
    """A named lock shared by clerks. The key's value is the holder's ID, or "" if the lock is free.

    Each handle has a unique ID, which no other handle writes or removes. After a put with an
    unknown outcome, reading the key therefore shows whether the put was applied.

    Args:
        rng: Generates the handle's ID.
    """

    def __init__(self, clerk: VersionedClerk, name: str, rng: Random) -> None:
        self._clerk, self._name, self._rng = clerk, name, rng
        self._id = f"{rng.getrandbits(64):016x}"
        self._held = False

    async def acquire(self) -> None:
        """Wait until this handle holds the lock."""
        assert not self._held, "this handle already holds the lock"
        while True:
            read = await self._clerk.get(self._name)
            if read.value == self._id:  # an earlier put that returned ErrMaybe was applied
                break
            if read.value == "":
                if await self._clerk.put(self._name, self._id, read.version) is Err.OK:
                    break
            else:
                await asyncio.sleep(self._rng.uniform(0, LOCK_SECONDS_MAX))
        self._held = True

    async def release(self) -> None:
        """Release the lock, and return once it is free or held by another handle."""
        assert self._held, "this handle does not hold the lock"
        while (read := await self._clerk.get(self._name)).value == self._id:
            if await self._clerk.put(self._name, "", read.version) is Err.OK:
                break
        self._held = False


def _pack(value: Any) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed
