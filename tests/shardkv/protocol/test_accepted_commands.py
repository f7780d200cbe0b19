"""Tests that this version and the previous release accept the same commands.

Their replicas would diverge if they disagreed about one command in the log.
"""

import subprocess
import sys
from itertools import product

import msgpack
import pytest

from raft.errors import StopReplica
from shardkv.common.limits import TRANSACTION_BYTES_MAX, TTL_SECONDS_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.command_codec import decode, encode
from tests.formats import samples
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = pytest.mark.long

FORMATS = range(1, 9)
"""The formats that both versions read."""
REENCODE = """
import sys
sys.path.insert(0, sys.argv[1])
import msgpack
from raft.errors import StopReplica
from shardkv.errors import InvalidArgument
from shardkv.protocol import command_codec as codec
assert codec.__file__.startswith(sys.argv[1])
for data in msgpack.Unpacker(sys.stdin.buffer):
    try:
        sys.stdout.buffer.write(msgpack.packb(codec.encode(codec.decode(data))))
    except (InvalidArgument, StopReplica):
        sys.stdout.buffer.write(msgpack.packb(None))
"""
TTL_MS_MAX = int(TTL_SECONDS_MAX * 1000)
ODD_VALUES = [
    None, True, False, "k", [], {}, -1, 0, 1, 2, 3, 4, 5, 9, 999, 1000, 16384, TTL_MS_MAX,
    TTL_MS_MAX + 1, 2**63 - 1, 2**63, b"", b"k" * 4096, b"k" * 4097, b"k" * 4098,
]  # fmt: skip
PUT = [1, b"k", b"v", None, None]
NO_KEYS = [4, b"", [b"", None, 0, b""]]


def variants(value):
    """Yield the value with each nested element replaced, and with each list changed in length."""
    yield from ODD_VALUES
    if type(value) is int:
        yield from (value - 1, value + 1, float(value))
    if type(value) is list:
        yield from (value[:-1], [*value, None], value + value[-1:], value[::-1])
        for at, element in enumerate(value):
            yield from ([*value[:at], each, *value[at + 1 :]] for each in variants(element))


def rows(formats):
    """Yield commands in every format, with one field changed, and transactions at their limits."""
    commands = (
        *samples.STORE, samples.OWNED, *samples.HINTED, *samples.RANGES, *samples.DEFERRING,
        *samples.LARGE, *samples.FORMAT_8.values(), *samples.FORMAT_9.values(), *samples.DOWNTIME,
    )  # fmt: skip
    valid = [msgpack.unpackb(encode(command)) for command in commands]
    shards = [[9, [NO_KEYS], []], [5, [], [PUT]], [4, [NO_KEYS], []], [3, [NO_KEYS], [PUT]]]
    valid.append([8, 31, 9, 1, 4, 2, shards, [], None, 7, []])
    for row in valid:
        yield from ([version, *row[1:]] for version in formats)
        if row[0] in formats:
            yield from (each for each in variants(row) if type(each) is not list or each[:1] != [9])
    sizes = (TRANSACTION_BYTES_MAX - 1, TRANSACTION_BYTES_MAX, 2**20, 2**20 + 1)
    writes = [[[1, b"k", bytes(size), None, None]] for size in sizes] + [[PUT] * 512, [PUT] * 513]
    writes += [[[*PUT[:4], ttl]] for ttl in (0, 999, 1000)]
    for version, written in product(formats, writes):
        prepare = [version, 30, 3, 1, 4, 2, [9, 7, 5, 1], [], written]
        commit = [version, 31, 9, 1, 4, 2, [[9, [], written]], [], None]
        if version < 8:
            yield from (prepare, commit)
        else:
            yield from ([*prepare, True, 7, []], [*prepare, False, 7, []], [*commit, 7, []])


def reencoded(data):
    try:
        return encode(decode(data))
    except InvalidArgument, StopReplica:
        return None


def test_the_previous_release_accepts_the_same_commands(tmp_path):
    commands = [msgpack.packb(row) for row in rows(FORMATS)]
    version_of(RELEASE_0_9, tmp_path)

    program = [sys.executable, "-P", "-c", REENCODE, str(tmp_path)]
    given = b"".join(map(msgpack.packb, commands))
    output = subprocess.run(program, input=given, stdout=subprocess.PIPE, check=True).stdout

    (theirs := msgpack.Unpacker()).feed(output)
    accepted = 0
    for data, expected in zip(commands, theirs, strict=True):
        assert reencoded(data) == expected, data[:200]
        accepted += expected is not None
    assert 1000 < accepted < len(commands) / 2
