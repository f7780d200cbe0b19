"""The process in which scripts run: `scripts.py` starts it, asks it, and kills it."""

import resource
import sys
from contextlib import suppress
from typing import Final

from shardkv.limits import MIB
from shardkv.redis.commands import lua  # or it is told at once that there is no Lua
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import Rows
from shardkv.redis.executor import execute_calls
from shardkv.redis.script_frames import HEAD, decode_calls, encode_refusal, encode_result

MEMORY_BYTES_MAX: Final = 1024 * MIB
"""Of addresses: what the libraries take, and the values and answers of a run."""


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
