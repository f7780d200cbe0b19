"""Entry point of a script worker process, which `scripts.py` starts, calls and kills."""

import os
import resource
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from shardkv.limits import MIB
from shardkv.redis.commands import lua  # Import eagerly, so that startup fails if Lua is missing.
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import Rows
from shardkv.redis.executor import execute_calls
from shardkv.redis.script_frames import (
    HEAD,
    decode_calls,
    decode_rows,
    encode_refusal,
    encode_result,
    encode_row_request,
)

MEMORY_BYTES_MAX: Final = 1024 * MIB
"""Address space limit, which covers the libraries and the values and replies of a run."""


def main() -> None:
    # This fails on macOS, or if the limit is lower already. Lua's own memory limit still applies.
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    sys.stdout.buffer.write(b"!")
    sys.stdout.buffer.flush()
    while True:
        lua.prepare()
        _send(run_request(_receive()))


def _send(message: bytes) -> None:
    sys.stdout.buffer.write(HEAD.pack(len(message)) + message)
    sys.stdout.buffer.flush()


def _receive() -> bytes:
    """Return the gateway's next message, or exit if the gateway has gone."""
    head = sys.stdin.buffer.read(HEAD.size)
    if not head:
        os._exit(0)  # A running script could catch `SystemExit`.
    return sys.stdin.buffer.read(*HEAD.unpack(head))


def run_request(request: bytes) -> bytes:
    calls, seen, now, watched = decode_calls(request)

    def load(names: Sequence[bytes]) -> None:
        _send(encode_row_request(names))
        seen.update(decode_rows(_receive()))

    rows = Rows(seen, now, load=load)
    try:
        return encode_result(rows.ran(execute_calls(calls, rows), watched))
    except ErrorReply as refused:
        return encode_refusal(refused)


if __name__ == "__main__":
    main()
