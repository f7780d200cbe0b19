"""Overwrites and compacts an embedded store until the process kills itself at a chosen point.

The arguments are the directory, the point and the first round. It prints each acknowledged round.
"""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from random import Random

import shardkv
from raft.disk.large_values.open_files import OpenFiles
from raft.disk.large_values.rewriter import FileRewriter
from raft.disk.large_values.store import LargeValues

KILL_POINTS = {
    "file-written": (LargeValues, "_put_batch_file", 9),
    "values-copied": (LargeValues, "retire", 3),
    "references-replaced": (FileRewriter, "step", 5),
    "deletion-started": (LargeValues, "_queue_removal", 3),
    "some-files-deleted": (OpenFiles, "forget", 4),
}
"""A class, its method, and the number of the call after which the process is killed."""


def writes_of(round_number: int) -> dict[bytes, bytes]:
    rng = Random(round_number)
    return {b"%d" % key: rng.randbytes(4000) for key in rng.sample(range(600), 200)}


def kill_after(owner: type, name: str, last_call: int) -> None:
    method, calls = getattr(owner, name), count(1)

    def call(*args, **options):
        result = method(*args, **options)
        if next(calls) == last_call:
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    setattr(owner, name, call)


def main(path: str, point: str, first_round: str) -> None:
    with shardkv.open(path) as kv, ThreadPoolExecutor(1) as thread:
        kill_after(*KILL_POINTS[point])
        for number in range(int(first_round), int(first_round) + 50):
            compaction = thread.submit(kv.compact)
            kv.put_many(writes_of(number))
            print(number, flush=True)
            compaction.result()


if __name__ == "__main__":
    main(*sys.argv[1:])
