"""A process that takes locks with a blocking client, and prints each `Hold` as a line of JSON."""

import json
import signal
import sys
import time
from contextlib import suppress
from random import Random
from typing import NamedTuple

import shardkv

PREFIX = "app/"
NAMES = [f"{PREFIX}{number}" for number in range(8)]


class Hold(NamedTuple):
    """One `with` block. All processes of a machine share the monotonic clock."""

    name: str
    token: int
    began: float
    ended: float
    was_sure: bool  # At `ended`.
    counted: int | None  # The value to which a fenced write incremented the lock's counter.


def hold(kv: shardkv.Store, lock: shardkv.Lock, name: str, rng: Random) -> None:
    with lock as held:
        began, counted = time.monotonic(), None
        if rng.random() < 0.3:
            counted = int(kv.get(name) or 0) + 1
            held.put(name, str(counted))
        time.sleep(0.3 if rng.random() < 0.003 else 0.001)
        found = Hold(name, held.token, began, time.monotonic(), held.sure, counted)
        print(json.dumps(found), flush=True)


def main(seed: str) -> None:
    rng, stops = Random(seed), []
    signal.signal(signal.SIGTERM, lambda *_: stops.append(True))
    with shardkv.connect() as kv:
        reused = {name: kv.lock(name, ttl=5) for name in NAMES}
        while not stops:
            name = rng.choice(NAMES)
            lock = rng.choice([reused[name], kv.lock(name, ttl=5, wait=2)])
            with suppress(
                shardkv.LockLost, shardkv.LockTimeout, shardkv.Unavailable, shardkv.OutcomeUnknown
            ):
                hold(kv, lock, name, rng)


if __name__ == "__main__":
    main(sys.argv[1])
