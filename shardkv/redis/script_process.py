"""Entry point of a script worker process, which `scripts.py` starts, calls and kills.

The worker caches decoded values between runs, all of which belong to one user. It reuses a value
only if the gateway has sent exactly the bytes that the value stands for, or if the value is an
immutable segment.

The worker confines itself before it reads a request, because the interpreter has known memory bugs.
It cannot import anything after that, so the commands must not import modules or codecs lazily.
"""

import os
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Final

from labrpc.system.resources import limit_address_space
from labrpc.system.sandbox import confine
from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX, MIB
from shardkv.protocol.redis_segments import is_segment_key
from shardkv.redis.commands import lua  # Import eagerly, so that startup fails if Lua is missing.
from shardkv.redis.commands.lua_libraries import DEPTH_MAX
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import ABSENT, ReadRow, Rows, RunResult
from shardkv.redis.evaluation import execute_calls
from shardkv.redis.script_frames import (
    HEAD,
    RowRequest,
    decode_calls,
    decode_rows,
    encode_refusal,
    encode_result,
    encode_row_request,
)
from shardkv.redis.script_lookahead import Lookahead
from shardkv.redis.value_cache import ValueCache

MEMORY_BYTES_MAX: Final = 1024 * MIB
"""Address space limit, which covers the libraries and the values and replies of a run."""
CACHE_BYTES_MAX: Final = 16 * MIB


def main() -> None:
    limit_address_space(MEMORY_BYTES_MAX)  # Lua's own memory limit applies in any case.
    sys.setrecursionlimit(10 * DEPTH_MAX)
    try:
        confine()
    except OSError as error:
        sys.exit(f"scripts need a sandbox, which is unavailable: {error}")
    sys.stdout.buffer.write(b"!")
    sys.stdout.buffer.flush()
    cache = ValueCache(CACHE_BYTES_MAX)
    while True:
        lua.prewarm_interpreter()
        _send(ScriptRun(_receive(), cache).result())


def _send(message: bytes) -> None:
    sys.stdout.buffer.write(HEAD.pack(len(message)) + message)
    sys.stdout.buffer.flush()


def _receive() -> bytes:
    """Return the gateway's next message, or exit if the gateway has gone."""
    head = sys.stdin.buffer.read(HEAD.size)
    if not head:
        os._exit(0)  # A running script could catch `SystemExit`.
    return sys.stdin.buffer.read(*HEAD.unpack(head))


class ScriptRun:
    """One run of the commands in a message from the gateway."""

    def __init__(self, request: bytes, cache: ValueCache) -> None:
        self._calls, given, now, self._watched = decode_calls(request)
        self._cache = cache
        self._cpu_before = time.process_time()
        self._seen: dict[bytes, ReadRow] = {}
        self._add(given)
        self._rows = Rows(self._seen, now, cache.segment, self._load, secrets.randbits(64))
        self._lookahead = Lookahead()
        self._refusal: ErrorReply | None = None

    def result(self) -> bytes:
        """Run the commands, and return the encoded result or refusal."""
        rows = self._rows
        try:
            replies = execute_calls(self._calls, rows)
            self._lookahead.finish()
            result = rows.run_result(replies, self._watched)
            if self._refusal is not None:
                raise self._refusal
            # A key that was declared or guessed but never used cannot have affected the result.
            checks = [c for c in result.checks if c.key in rows.used or c.key in self._watched]
            encoded = encode_result(result._replace(checks=checks))
        except ErrorReply as error:
            return encode_refusal(error)
        finally:
            self._lookahead.finish()
        if not result.missing:
            self._cache_values(result)
        return encoded

    def _load(self, names: Sequence[bytes]) -> None:
        used, limit = self._rows.used, LARGE_TRANSACTION_OPERATIONS_MAX
        if (
            len(used) >= limit
            and len({n for n in (*used, *names) if not is_segment_key(n)}) > limit
        ):
            self._refusal = ErrorReply(f"ERR transaction too large: the limit is {limit} keys")
            return
        lookahead = self._lookahead
        guessed = [] if lookahead.is_child else lookahead.on_miss(len(used))
        if lookahead.is_child:
            lookahead.report(names)
            self._seen.update(dict.fromkeys(names, ABSENT))
        else:
            cpu_seconds = time.process_time() - self._cpu_before
            _send(encode_row_request(RowRequest(names, guessed, cpu_seconds)))
            self._add(decode_rows(_receive()))

    def _add(self, rows: Mapping[bytes, ReadRow]) -> None:
        """Add rows to the read set, with their decoded values if those are cached."""
        for name, row in rows.items():
            known = self._cache.pop(name)
            if known is not None and known.row.data == row.data:
                row = known.row._replace(version=row.version, ttl_ms=row.ttl_ms)
            self._seen[name] = row

    def _cache_values(self, result: RunResult) -> None:
        """Cache the values as they will be stored if the commit succeeds."""
        rows = self._rows
        unused = {name: row for name, row in self._seen.items() if name not in rows.used}
        self._cache.put_all(unused)
        self._cache.put_all(rows.rows_after_commit(result.writes, [0] * len(result.writes)))


if __name__ == "__main__":
    main()
