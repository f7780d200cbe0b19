"""Entry point of a script worker process, which `scripts.py` starts, calls and kills."""

import resource
import sys
from contextlib import suppress
from typing import Final

from shardkv.limits import MIB
from shardkv.redis.commands import lua  # Import eagerly, so that startup fails if Lua is missing.
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import Rows
from shardkv.redis.executor import execute_calls
from shardkv.redis.script_frames import HEAD, decode_calls, encode_refusal, encode_result

MEMORY_BYTES_MAX: Final = 1024 * MIB
"""Address space limit, which covers the libraries and the values and replies of a run."""


def main() -> None:
    # This fails on macOS, or if the limit is lower already. Lua's own memory limit still applies.
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    requests, answers = sys.stdin.buffer, sys.stdout.buffer
    answers.write(b"!")
    answers.flush()
    lua.prepare()
    while head := requests.read(HEAD.size):
        (size,) = HEAD.unpack(head)
        answer = run_request(requests.read(size))
        answers.write(HEAD.pack(len(answer)) + answer)
        answers.flush()
        lua.prepare()


def run_request(request: bytes) -> bytes:
    calls, seen, now, watched = decode_calls(request)
    rows = Rows(seen, now)
    try:
        return encode_result(rows.ran(execute_calls(calls, rows), watched))
    except ErrorReply as refused:
        return encode_refusal(refused)


if __name__ == "__main__":
    main()
