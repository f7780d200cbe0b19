"""The keys and values of a run, and what the store must hold for each key."""

import struct
from array import array
from collections.abc import Iterable, Iterator, Sequence
from random import Random
from typing import Final

DELETED_PREFIX: Final = b"doc/a/"
KEPT_PREFIX: Final = b"doc/b/"
PREFIX: Final = "doc/"
HEADER: Final = struct.Struct(">II")
"""A value starts with its key's number and its generation, so that no two values are equal."""
POOL_BYTES: Final = 8 * 1024**2
BATCH_KEYS_MAX: Final = 1000
BATCH_BYTES_MAX: Final = 4_000_000


class Dataset:
    """Numbered keys with incompressible values. The first quarter has `DELETED_PREFIX`.

    Each write of a key is a new generation, and generation 0 means that the key is absent. A failed
    write may have been applied, so the store may hold any generation from the last acknowledged to
    the last attempted.
    """

    def __init__(self, keys: int, value_bytes: int) -> None:
        self.keys = keys
        self.value_bytes = value_bytes
        self.batch_keys = max(1, min(BATCH_KEYS_MAX, BATCH_BYTES_MAX // value_bytes))
        self.deletable = range(keys // 4)
        self.kept = range(keys // 4, keys)
        self._pool = Random(0).randbytes(POOL_BYTES + value_bytes)
        self._attempted = array("I", [0]) * keys
        self._acknowledged = array("I", [0]) * keys

    def key(self, number: int) -> bytes:
        prefix = DELETED_PREFIX if number < self.deletable.stop else KEPT_PREFIX
        return b"%b%09d" % (prefix, number)

    def batches(self, rng: Random | None = None) -> Iterator[Sequence[int]]:
        """Yield every key's number once: in key order, or shuffled by `rng`."""
        numbers = array("I", range(self.keys))
        for first in range(0, self.keys, self.batch_keys):
            end = min(first + self.batch_keys, self.keys)
            if rng is not None:
                # Shuffling all keys at once would stall an embedded store's event loop.
                for at in range(first, end):
                    other = rng.randrange(at, self.keys)
                    numbers[at], numbers[other] = numbers[other], numbers[at]
            yield numbers[first:end]

    def begin_write(self, numbers: Iterable[int]) -> dict[bytes, bytes]:
        """Return the next values of some keys."""
        values = {}
        for number in numbers:
            self._attempted[number] += 1
            values[self.key(number)] = self._value(number, self._attempted[number])
        return values

    def acknowledge_write(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._acknowledged[number] = self._attempted[number]

    def begin_delete(self) -> None:
        self._acknowledged[: len(self.deletable)] = array("I", [0]) * len(self.deletable)

    def acknowledge_delete(self) -> None:
        self._attempted[: len(self.deletable)] = array("I", [0]) * len(self.deletable)

    def is_correct(self, number: int, value: bytes | None) -> bool:
        oldest, newest = self._acknowledged[number], self._attempted[number]
        if value is None:
            return oldest == 0
        generations = range(max(1, oldest), newest + 1)
        return any(value == self._value(number, generation) for generation in generations)

    def _value(self, number: int, generation: int) -> bytes:
        start = (number + generation * self.keys) * (self.value_bytes | 1) % POOL_BYTES
        end = start + self.value_bytes - HEADER.size
        return HEADER.pack(number, generation) + self._pool[start:end]
