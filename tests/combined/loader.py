"""A bulk load of mixed values, which remembers every write and can check a store against them."""

import time
from collections.abc import Callable, Iterator
from itertools import count
from random import Random
from threading import Event
from typing import Any, Final, NamedTuple

import shardkv

ROUND: Final = {100: 1000, 4_000: 400, 40_000: 30, 300_000: 7}
"""The number of new keys per round, by value size. The smallest values stay in LevelDB, the
largest get a file each, and the others share batch files."""
ROUND_BYTES: Final = sum(size * keys for size, keys in ROUND.items())
SIZES: Final = [size for size, keys in ROUND.items() for _ in range(keys)]
CHANGED_KEYS: Final = 150
"""How many earlier keys a round overwrites. It deletes a third as many."""
LONG_TTL: Final = 86_400
SHORT_TTL: Final = 2
GET_KEYS: Final = 500
POOL: Final = Random(0).randbytes(4_000_000)


def value_of(key: str, step: int, size: int) -> bytes:
    """Return an incompressible value that no other write has."""
    header = f"{key}@{step}:".encode()
    start = hash(header) % (len(POOL) - size)
    return header + POOL[start : start + size - len(header)]


class Write(NamedTuple):
    step: int
    size: int
    version: int
    ttl: int | None


class Step(NamedTuple):
    """One acknowledged call. A deleted key maps to None, and the time is from `time.time()`."""

    writes: dict[str, Write | None]
    ended: float


class Loader:
    """The only writer of the keys under `NAME/`. No call may fail.

    After each step, it stores the number of steps in `NAME/steps`. At any instant, the store thus
    holds that many whole steps, and perhaps a part of the next one.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._rng = Random(name)
        self._steps: list[Step] = []
        self._longest: dict[str, float] = {}
        self.rounds = 0
        self.written_bytes = 0

    def load(self, kv: shardkv.Store, size: int, stop: Event) -> dict[str, Any]:
        """Write `size` bytes of keys, and then overwrite them until `stop` is set."""
        rounds = -(-size // ROUND_BYTES)
        for number in count():
            if number >= rounds and stop.is_set():
                break
            self._write_round(kv, number % rounds)
        return {"rounds": self.rounds, "MB": self.written_bytes // 10**6, "longest": self._longest}

    def _write_round(self, kv: shardkv.Store, number: int) -> None:
        first, rng = number * len(SIZES), self._rng
        sizes = rng.sample(SIZES, len(SIZES))
        self._put(kv, {self._key(first + index): size for index, size in enumerate(sizes)})

        def earlier_keys(keys: int) -> Iterator[str]:
            return map(self._key, rng.sample(range(first + len(SIZES)), keys))

        self._put(kv, {key: rng.choice(SIZES) for key in earlier_keys(CHANGED_KEYS)})
        self._put(kv, dict(zip(earlier_keys(len(ROUND)), ROUND, strict=True)), LONG_TTL)
        deleted = list(earlier_keys(CHANGED_KEYS // 3))
        self._timed(kv.delete_many, deleted)
        self._record(kv, dict.fromkeys(deleted))

        expiring = {f"{self._name}/expiring/{self.rounds}/{size}": POOL[:size] for size in ROUND}
        self._timed(kv.put_many, expiring, ttl=SHORT_TTL)
        self._timed(increment_under_lock, kv)
        self.rounds += 1

    def _key(self, number: int) -> str:
        return f"{self._name}/data/{number:09}"

    def _put(self, kv: shardkv.Store, sizes: dict[str, int], ttl: int | None = None) -> None:
        step = len(self._steps)
        values = {key: value_of(key, step, size) for key, size in sizes.items()}
        versions = self._timed(kv.put_many, values, ttl=ttl)
        self.written_bytes += sum(sizes.values())
        self._record(kv, {key: Write(step, sizes[key], versions[key], ttl) for key in sizes})

    def _record(self, kv: shardkv.Store, writes: dict[str, Write | None]) -> None:
        steps = self._timed(kv.add, f"{self._name}/steps")
        self._steps.append(Step(writes, time.time()))
        assert steps == len(self._steps), "an increment was lost or applied twice"
        # Small listings read the key directory, which must follow the writes.
        for key in list(writes)[:2]:
            rows = self._timed(kv.list_page, key[:-1]).rows
            listed = {row.key.decode(): row.version for row in rows}
            assert listed.get(key) == (writes[key] and writes[key].version), key

    def _timed(self, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        began = time.monotonic()
        result = call(*arguments, **options)
        seconds = round(time.monotonic() - began, 2)
        self._longest[call.__name__] = max(seconds, self._longest.get(call.__name__, 0))
        return result

    def rewind(self, kv: shardkv.Store, earliest: float, latest: float) -> None:
        """Forget what followed a restored point, which must lie between the two times."""
        steps = int(kv.get(f"{self._name}/steps"))
        assert steps < len(self._steps), "the point has all the later writes"
        in_flight = self._steps[steps]
        assert in_flight.ended >= earliest, "the point lacks an earlier write"
        # The response to the last counted step may have arrived after the point.
        assert self._steps[steps - 2].ended <= latest, "the point has a later write"
        del self._steps[steps:]
        for key, value in kv.get_many(in_flight.writes).items():
            if value == _expected_value(key, in_flight.writes[key]):
                self._steps[-1].writes[key] = in_flight.writes[key]

    def verify(self, kv: shardkv.Store) -> dict[str, int]:
        """Check the value, version and TTL of every key, and that no other key exists."""
        latest = {key: write for step in self._steps for key, write in step.writes.items()}
        keys = sorted(latest)
        for first in range(0, len(keys), GET_KEYS):
            for key, value in kv.get_many(keys[first : first + GET_KEYS]).items():
                assert value == _expected_value(key, latest[key]), f"get {key}: {value!r:.60}"

        live = {key: write for key in keys if (write := latest[key])}
        prefix = f"{self._name}/data/"
        for row, (key, write) in zip(kv.list(prefix, values=True), live.items(), strict=True):
            expected = key.encode(), write.version, _expected_value(key, write)
            assert (row.key, row.version, row.value) == expected, f"{key}: {row!r:.120}"
        assert kv.count(prefix) == len(live)

        for step in self._steps:
            for key, write in step.writes.items():
                if write and write.ttl and key in live:
                    remaining = kv.remaining(key)
                    if live[key].ttl:
                        assert LONG_TTL / 2 < remaining <= LONG_TTL, f"{key}: TTL {remaining}"
                    else:
                        assert remaining is None, f"the TTL of {key} survived an overwrite"
        return {"keys": len(live), "MB": sum(write.size for write in live.values()) // 10**6}


def _expected_value(key: str, write: Write | None) -> bytes | None:
    return value_of(key, write.step, write.size) if write else None


def increment_under_lock(kv: shardkv.Store) -> None:
    """Count a round in a key that all loaders share. Only the lock prevents a lost update."""
    with kv.lock("rounds", wait=60) as held:
        held.put("rounds", str(int(kv.get("rounds") or 0) + 1))
