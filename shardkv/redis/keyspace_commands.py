"""Commands about all keys of a database: they go through the store's list, page by page.

What is there throughout comes at least once, as Redis promises; the whole is of no single moment.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from random import Random
from typing import Final

import msgpack

from shardkv.access.rules import denial_message
from shardkv.client.clerk import Clerk
from shardkv.errors import OutcomeUnknown, Overloaded, Unavailable
from shardkv.limits import KEY_BYTES_MAX, MIB, PAGE_ROWS_MAX
from shardkv.protocol.access import Identity
from shardkv.protocol.lists import Listed
from shardkv.redis.commands.arguments import cursor_of
from shardkv.redis.commands.strings import SYNTAX, integer
from shardkv.redis.commands.table import check_arity
from shardkv.redis.data.list_segments import is_piece
from shardkv.redis.data.matching import matcher
from shardkv.redis.data.replies import OK, REPLY_BYTES_MAX, ErrorReply, Reply
from shardkv.redis.data.rows import DATABASES, LISTINGS, ReadRow, store_key
from shardkv.redis.data.values import type_of_data
from shardkv.redis.segment_gc import sweep

CURSORS_MAX: Final = 65_536
CURSORS_BYTES_MAX: Final = 4 * MIB
KEYS_MAX: Final = 1_000_000
"""What `KEYS` answers at most."""
SCANNED_MIN: Final = 250
"""A page costs a question to each group, so it is worth some keys."""
DELETED_AT_ONCE: Final = 1_000
OTHERS: Final = b"\0\x01"
OTHERS_END: Final = b"\0%c" % (DATABASES - 1) + b"\xff" * (KEY_BYTES_MAX - 2)
HIDDEN: Final = b"\0\xff"
HIDDEN_END: Final = HIDDEN + b"\xff" * (KEY_BYTES_MAX - 2)


class KeyspaceScanner:
    """What a gateway knows of lists that go on."""

    def __init__(self, kv: Clerk, rng: Random) -> None:
        self._kv = kv
        self._rng = rng
        self._cursors: dict[int, bytes] = {}  # each with the name behind which it goes on
        self._bytes = 0
        # By chance, or a cursor of another gateway, or of this one's last run, would be taken for
        # one of these, and skip keys. Below 2**53, where JavaScript's numbers end.
        self._last = rng.randrange(2**52)

    async def page(
        self, db: int, after: bytes, prefix: bytes, limit: int, *, values: bool = False
    ) -> tuple[list[Listed], bytes]:
        """Some keys behind this name, and behind which one to go on; b"": that was all."""
        begins = store_key(b"", db) + prefix
        listed = await self._kv.list_page(begins, after=after or None, limit=limit, values=values)
        rows = list(listed.rows)
        go_on = rows[-1].key if rows and listed.token else b""
        if not db:
            rows = [row for row in rows if not is_piece(row.key)]
            for low, high in ((OTHERS, OTHERS_END), (HIDDEN, HIDDEN_END)):
                if any(low <= row.key <= high for row in rows):
                    rows = [row for row in rows if not low <= row.key <= high]
                    go_on = max(go_on, high) if go_on else b""
        return rows, go_on

    async def names(self, db: int, prefix: bytes = b"") -> AsyncIterator[list[bytes]]:
        """Names of all keys in the store, page by page."""
        after = b""
        while True:
            rows, after = await self.page(db, after, prefix, PAGE_ROWS_MAX)
            yield [row.key for row in rows]
            if not after:
                return

    async def scan(self, db: int, args: Sequence[bytes]) -> Reply:
        cursor = cursor_of(args[0])
        pattern, kind, count, at = b"*", b"", 10, 1
        while at < len(args):
            word = args[at].upper()
            if word not in (b"MATCH", b"COUNT", b"TYPE") or at + 1 == len(args):
                raise ErrorReply(SYNTAX)
            if word == b"MATCH":
                pattern = args[at + 1]
            elif word == b"TYPE":
                kind = args[at + 1].lower()
            elif (count := integer(args[at + 1])) < 1:
                raise ErrorReply(SYNTAX)
            at += 2
        prefix, matches = literal_prefix(pattern), matcher(pattern).fullmatch
        limit = min(max(count, SCANNED_MIN), PAGE_ROWS_MAX)
        after = self._cursors.get(cursor, b"")  # a forgotten one begins anew
        rows, after = await self.page(db, after, prefix, limit, values=bool(kind))
        cut = len(store_key(b"", db))
        found: list[Reply] = [
            row.key[cut:]
            for row in rows
            if matches(row.key[cut:]) and (not kind or type_of_data(row.value or b"") == kind)
        ]
        return [b"%d" % self._noted(after), found]

    def _noted(self, after: bytes) -> int:
        """A cursor that goes on behind this name."""
        if not after:
            return 0
        self._last += 1
        self._cursors[self._last] = after
        self._bytes += len(after)
        while len(self._cursors) > CURSORS_MAX or self._bytes > CURSORS_BYTES_MAX:
            self._bytes -= len(self._cursors.pop(next(iter(self._cursors))))
        return self._last

    async def keys(self, db: int, args: Sequence[bytes]) -> Reply:
        cut, matches = len(store_key(b"", db)), matcher(args[0]).fullmatch
        found: list[Reply] = []
        size = 0
        async for names in self.names(db, literal_prefix(args[0])):
            more = [name[cut:] for name in names if matches(name[cut:])]
            found += more
            size += sum(map(len, more))
            if len(found) > KEYS_MAX or size > REPLY_BYTES_MAX:
                raise ErrorReply(
                    f"ERR the result exceeds {KEYS_MAX} keys or {REPLY_BYTES_MAX} bytes; use SCAN"
                )
        return found

    async def dbsize(self, db: int, args: Sequence[bytes]) -> Reply:
        return sum([len(names) async for names in self.names(db)])

    async def randomkey(self, db: int, args: Sequence[bytes]) -> Reply:
        """One of a thousand that follow a place drawn by chance."""
        cut = len(store_key(b"", db))
        for place in (store_key(b"%c" % self._rng.randrange(32, 127), db), b""):
            rows, after = await self.page(db, place, b"", PAGE_ROWS_MAX)
            while after and not rows:  # all were pieces, or of other databases
                rows, after = await self.page(db, after, b"", PAGE_ROWS_MAX)
            if rows:
                return self._rng.choice(rows).key[cut:]
        return None

    async def row(self, name: bytes) -> ReadRow:
        """What a script has asked for by `Rows.listed`."""
        command, db, args = msgpack.unpackb(name[len(LISTINGS) :])
        act, arity = WHOLE[command]
        try:
            check_arity(command, arity, 1 + len(args))
            answer = await act(self, db, args)
        except ErrorReply as refused:
            answer = refused.text
        return ReadRow(msgpack.packb(answer), None, None)

    async def keyspace(self) -> bytes:
        """The lines of this section of `INFO`. A list does not say which keys end."""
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

    async def _flush(self, db: int) -> None:
        try:
            async for names in self.names(db):
                await asyncio.gather(*[self._kv.delete(name) for name in names])
            await sweep(self._kv, b"{" + store_key(b"", db))
        except (Unavailable, Overloaded) as error:  # these would say that nothing was done
            raise OutcomeUnknown(
                f"the flush failed, and some keys may have been deleted: {error}"
            ) from error


def check_permissions(command: str, db: int, who: Identity) -> None:
    """The cluster judges each key. But a flush that it refused half way would have deleted some.

    Raises:
        NotAllowed: the command needs all keys, and the user has not got them.
    """
    if command in ("flushdb", "flushall") and not who.operates:
        begins = store_key(b"", db if command == "flushdb" else 0)
        if not begins.startswith(who.writes):
            raise denial_message(who.name, "write every key")


def _check_flush(args: Sequence[bytes]) -> None:
    if len(args) > 1 or (args and args[0].upper() not in (b"ASYNC", b"SYNC")):
        raise ErrorReply(SYNTAX)


def literal_prefix(pattern: bytes) -> bytes:
    """What each match begins with."""
    found = re.match(rb"[^*?\[\\]*", pattern)
    assert found is not None, "the expression also matches an empty prefix"
    return found[0]


Act = Callable[[KeyspaceScanner, int, Sequence[bytes]], Awaitable[Reply]]
WHOLE: Final[Mapping[str, tuple[Act, int]]] = {
    "dbsize": (KeyspaceScanner.dbsize, 1),
    "flushall": (KeyspaceScanner.flushall, -1),
    "flushdb": (KeyspaceScanner.flushdb, -1),
    "keys": (KeyspaceScanner.keys, 2),
    "randomkey": (KeyspaceScanner.randomkey, 1),
    "scan": (KeyspaceScanner.scan, -2),
}
"""Each with how many words it has, as in `table.py`."""
