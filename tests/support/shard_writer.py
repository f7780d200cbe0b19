"""A program that keeps writing to every shard, and prints a dot after each round.

It exits with a traceback if a write fails, is lost or is applied twice.
"""

import itertools
import sys
import time

import shardkv
from shardkv.common.routing import SlotRouting

SHARDS = 8


def main() -> None:
    shard_of = SlotRouting(SHARDS)
    keys = {shard_of(key): key for key in (b"key/%d" % number for number in range(100))}
    assert len(keys) == SHARDS
    with shardkv.connect(timeout=10) as kv:
        for rounds in itertools.count(1):
            for key in keys.values():
                assert kv.add(key, 1) == rounds
            sys.stdout.write(".")
            time.sleep(0.1)


if __name__ == "__main__":
    main()
