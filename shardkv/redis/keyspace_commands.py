"""Keyspace commands such as `SCAN`, `KEYS` and `FLUSHDB`, which page through the store's keys.

As Redis guarantees, a key that exists throughout a scan is returned at least once. The result is
not a consistent snapshot.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Final

import msgpack

from shardkv.access.rules import denial_error
from shardkv.common.limits import KEY_BYTES_MAX, MIB, PAGE_ROWS_MAX
from shardkv.errors import OutcomeUnknown, Overloaded, Unavailable
from shardkv.protocol.access import Identity
from shardkv.protocol.files import is_head
from shardkv.protocol.indexes import CATALOG
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_segments import homes_prefix, is_segment_key
from shardkv.redis.commands.arguments import SYNTAX, parse_at_least, parse_cursor, parse_options
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.replies import OK, REPLY_BYTES_MAX, ErrorReply, Reply
from shardkv.redis.data.rows import DATABASES, LISTINGS, ReadRow, store_key
from shardkv.redis.data.values import decode_value, type_of
from shardkv.redis.segment_gc import can_list, sweep
from shardkv.redis.store_client import PointReads, StoreClient, for_each_key, internals_of, select

CURSORS_MAX: Final = 65_536
CURSORS_BYTES_MAX: Final = 4 * MIB
KEYS_MAX: Final = 1_000_000
"""Maximum number of keys that `KEYS` returns."""
SCANNED_MIN: Final = 250
"""Minimum page size of `SCAN`, because each page costs one request to every group."""
ONE_PAGE_COMMANDS: Final = frozenset({"randomkey", "scan"})
FLUSH_COMMANDS: Final = frozenset({"flushall", "flushdb"})
SHARED_STORE: Final = (
    "ERR database 0 is the whole store, which has %s of other programs; nothing was deleted. Move "
    "this client to another database, or delete its keys with SCAN and DEL"
)
SWEPT_AT_ONCE: Final = 32
OTHER_DATABASES: Final = b"\0\x01"
OTHER_DATABASES_END: Final = b"\0%c" % (DATABASES - 1) + b"\xff" * (KEY_BYTES_MAX - 2)
INTERNAL: Final = b"\0\xff"
INTERNAL_END: Final = INTERNAL + b"\xff" * (KEY_BYTES_MAX - 2)
DATABASE_0: Final = ((None, OTHER_DATABASES), (b"\0%c" % DATABASES, INTERNAL), (b"\1", None))
"""The ranges of keys outside those two."""


class KeyspaceScanner:
    """Runs keyspace commands and tracks the open `SCAN` cursors.

    Args:
        pubsub: Runs `PUBSUB`, which a transaction or script queries as it does the keyspace.
    """

    def __init__(
        self,
        kv: StoreClient,
        point_reads: PointReads,
        rng: Random,
        pubsub: Callable[[Sequence[bytes]], Awaitable[Reply]],
    ) -> None:
        self._pubsub = pubsub
        self._kv = kv
        self._point_reads = point_reads
        self._rng = rng
        self._cursors: dict[int, bytes] = {}  # Maps each cursor to the key to resume after.
        self._bytes = 0
        # Start at a random number. Otherwise a cursor from another gateway, or from before a
        # restart, could be mistaken for one of these and skip keys. Cursors stay below 2**53,
        # JavaScript's integer limit.
        self._last = rng.randrange(2**52)

    async def page(
        self, db: int, after: bytes, prefix: bytes, limit: int, *, values: bool = False
    ) -> tuple[list[ListEntry], bytes]:
        """Return a page of keys after `after`, and the key to resume after (empty at the end)."""
        prefix = store_key(b"", db) + prefix
        listed = await self._kv.list_page(prefix, after=after or None, limit=limit, values=values)
        rows = list(listed.rows)
        resume_after = rows[-1].key if rows and listed.token else b""
        if not db:  # Native clients can write keys that `store_key` would reject.
            rows = [row for row in rows if not is_segment_key(row.key)]
            for low, high in ((OTHER_DATABASES, OTHER_DATABASES_END), (INTERNAL, INTERNAL_END)):
                if any(low <= row.key <= high for row in rows):
                    rows = [row for row in rows if not low <= row.key <= high]
                    resume_after = max(resume_after, high) if resume_after else b""
        return rows, resume_after

    async def iter_keys(self, db: int, prefix: bytes = b"") -> AsyncIterator[list[bytes]]:
        """Yield the store keys of a database, one page at a time."""
        after = b""
        while True:
            rows, after = await self.page(db, after, prefix, PAGE_ROWS_MAX)
            yield [row.key for row in rows]
            if not after:
                return

    async def _unexpired(self, db: int, names: Sequence[bytes]) -> list[bytes]:
        """Return the Redis keys for listed store keys, except those whose TTL has just elapsed."""
        rows = await self._point_reads.read(names, values=False)
        start = len(store_key(b"", db))
        return [name[start:] for name in names if name not in rows or rows[name].value is not None]

    async def scan(self, db: int, args: Sequence[bytes]) -> Reply:
        cursor = parse_cursor(args[0])
        pattern = b"*"
        kind = b""
        count = 10
        for word, (text,) in parse_options(args[1:], {b"MATCH": 1, b"COUNT": 1, b"TYPE": 1}):
            if word == b"MATCH":
                pattern = text
            elif word == b"TYPE":
                kind = text.lower()
            else:
                count = parse_at_least(text, 1, SYNTAX)
        prefix = literal_prefix(pattern)
        matches = compile_glob(pattern).fullmatch
        limit = min(max(count, SCANNED_MIN), PAGE_ROWS_MAX)
        after = self._cursors.get(cursor, b"")  # An unknown cursor restarts the scan.
        rows, after = await self.page(db, after, prefix, limit, values=bool(kind))
        prefix_length = len(store_key(b"", db))
        rows = [row for row in rows if matches(row.key[prefix_length:])]
        if kind:
            rows = [row for row in rows if type_of(decode_value(row.value or b"")) == kind]
        return [
            b"%d" % self._new_cursor(after),
            await self._unexpired(db, [row.key for row in rows]),
        ]

    def _new_cursor(self, after: bytes) -> int:
        """Return a new cursor that resumes after this key, or 0 at the end of the scan."""
        if not after:
            return 0
        self._last += 1
        self._cursors[self._last] = after
        self._bytes += len(after)
        while len(self._cursors) > CURSORS_MAX or self._bytes > CURSORS_BYTES_MAX:
            self._bytes -= len(self._cursors.pop(next(iter(self._cursors))))
        return self._last

    async def keys(self, db: int, args: Sequence[bytes]) -> Reply:
        prefix_length = len(store_key(b"", db))
        matches = compile_glob(args[0]).fullmatch
        found: list[Reply] = []
        size = 0
        async for names in self.iter_keys(db, literal_prefix(args[0])):
            more = await self._unexpired(db, [n for n in names if matches(n[prefix_length:])])
            found += more
            size += sum(map(len, more))
            if len(found) > KEYS_MAX or size > REPLY_BYTES_MAX:
                raise ErrorReply(
                    f"ERR the result exceeds {KEYS_MAX} keys or {REPLY_BYTES_MAX} bytes; use SCAN"
                )
        return found

    async def dbsize(self, db: int, args: Sequence[bytes]) -> Reply:
        count, total = internals_of(self._kv).count_where, 0
        for bounds in [(None, None)] if db else DATABASE_0:
            selection = select(store_key(b"", db), *bounds)
            total += await count(selection, lambda name: not is_segment_key(name), None)
        return total

    async def randomkey(self, db: int, args: Sequence[bytes]) -> Reply:
        """Return one of the 1,000 keys that follow a random position."""
        for after in (store_key(b"%c" % self._rng.randrange(32, 127), db), b""):
            while True:
                rows, after = await self.page(db, after, b"", PAGE_ROWS_MAX)
                if keys := await self._unexpired(db, [row.key for row in rows]):
                    return self._rng.choice(keys)
                if not after:
                    break
        return None

    async def query_as_row(self, name: bytes) -> ReadRow:
        """Run a `Rows.query_keyspace` query, and return the result as a row."""
        command, db, args = msgpack.unpackb(name[len(LISTINGS) :])
        try:
            if command == "pubsub":
                reply = await self._pubsub(args)
            else:
                reply = await KEYSPACE_COMMANDS[command][0](self, db, args)
        except ErrorReply as error:
            reply = error.text
        return ReadRow(msgpack.packb(reply), None, None)

    async def keyspace_info(self) -> bytes:
        """Return the Keyspace section of `INFO`. `expires` is 0 because listings omit TTLs."""
        counts = [await self.dbsize(db, ()) for db in range(DATABASES)]
        line = b"db%d:keys=%d,expires=0,avg_ttl=0\r\n"
        return b"".join([line % (db, count) for db, count in enumerate(counts) if count])

    async def flushdb(self, db: int, args: Sequence[bytes]) -> Reply:
        _check_flush(args)
        await self._flush(db)
        return OK

    async def flushall(self, db: int, args: Sequence[bytes]) -> Reply:
        _check_flush(args)
        for each in range(DATABASES):
            await self._flush(each)
        return OK

    async def _check_only_redis_data(self) -> None:
        """Refuse to flush database 0 if it holds data that no Redis client can have written."""
        async for _ in internals_of(self._kv).list_stored(CATALOG, limit=1):
            raise ErrorReply(SHARED_STORE % "indexes")
        after = b""
        while True:
            rows, after = await self.page(0, after, b"", PAGE_ROWS_MAX, values=True)
            if any(is_head(row.value) for row in rows):
                raise ErrorReply(SHARED_STORE % "files")
            if not after:
                return

    async def _flush(self, db: int) -> None:
        if not db:
            await self._check_only_redis_data()
        kv, segments = self._kv, b"{" + store_key(b"", db)
        # Permission for one database covers the segments of each key, but not their common prefix.
        sweeps_all = await can_list(kv, segments)
        try:
            async for names in self.iter_keys(db):
                await asyncio.gather(*[kv.delete(name) for name in names])
                if not sweeps_all:
                    homes = [homes_prefix(name) for name in names]
                    _, failure = await for_each_key(partial(sweep, kv), homes, SWEPT_AT_ONCE)
                    if failure is not None:
                        raise failure
            if sweeps_all:
                await sweep(kv, segments)
        # These errors would imply that nothing was applied.
        except (Unavailable, Overloaded) as error:
            raise OutcomeUnknown(
                f"the flush failed, and some keys may have been deleted: {error}"
            ) from error


def check_permissions(command: str, db: int, identity: Identity) -> None:
    """Check up front that the user may run a flush.

    The cluster authorizes each key, but a flush that it rejected halfway would already have deleted
    some keys.

    Raises:
        PermissionDenied: The command needs write permission on all keys, and the user lacks it.
    """
    if command in FLUSH_COMMANDS and not identity.is_operator:
        key_prefix = store_key(b"", db if command == "flushdb" else 0)
        if not key_prefix.startswith(identity.writes):
            raise denial_error(identity.name, "write every key")


def _check_flush(args: Sequence[bytes]) -> None:
    if len(args) > 1 or (args and args[0].upper() not in (b"ASYNC", b"SYNC")):
        raise ErrorReply(SYNTAX)


def literal_prefix(pattern: bytes) -> bytes:
    """Return the literal prefix that every match of a glob pattern starts with."""
    return re.split(rb"[*?\[\\]", pattern, maxsplit=1)[0]


KeyspaceHandler = Callable[[KeyspaceScanner, int, Sequence[bytes]], Awaitable[Reply]]
KEYSPACE_COMMANDS: Final[Mapping[str, tuple[KeyspaceHandler, int]]] = {
    "dbsize": (KeyspaceScanner.dbsize, 1),
    "flushall": (KeyspaceScanner.flushall, -1),
    "flushdb": (KeyspaceScanner.flushdb, -1),
    "keys": (KeyspaceScanner.keys, 2),
    "randomkey": (KeyspaceScanner.randomkey, 1),
    "scan": (KeyspaceScanner.scan, -2),
}
"""The keyspace commands, each with its arity as in `table.py`."""
