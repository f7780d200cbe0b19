"""The keys, values and records of the jobs, with the state that the store is expected to have."""

import os
import random
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

USUAL_SIZE: Final = (100_000, 100)
STANDARD_SIZES: Final = (
    USUAL_SIZE,
    (1000, 100),
    (100_000, 10),
    (10_000, 10_000),
    (1_000_000, 100),
)
"""Numbers of keys, each with the bytes of a value."""
DATA_BYTES_MAX: Final = 100_000_000
"""etcd returns a listing in one response, and keeps every revision."""
BULK_KEYS_MAX: Final = 100_000
PREFIX: Final = "k/"
KEY_DIGITS: Final = 8
FIRST_KEY: Final = PREFIX + "0" * KEY_DIGITS
TEAM_SIZE: Final = 100
REGION_SIZE: Final = 10_000
RECORD_BYTES: Final = 100
"""The approximate size of a record without padding."""


class Size(NamedTuple):
    """How much data a store holds."""

    keys: int
    """A multiple of 1,000."""
    value_bytes: int
    bulk_keys_max: int
    """A power of ten that limits collections, and the bulk writes other than the first load."""


@dataclass
class User:
    email: str
    team: int
    region: int
    name: str
    active: bool = True


@dataclass
class Ticket:
    number: int
    visible_at: float
    attempts: int = 0


class Dataset:
    """Keys are numbered, so dropping a key's last N digits gives a prefix of 10^N keys."""

    def __init__(self, size: Size) -> None:
        self.size = size.keys
        self.value_bytes = size.value_bytes
        self.bulk_size = min(size.keys, size.bulk_keys_max)
        self.keys = [f"{PREFIX}{number:0{KEY_DIGITS}}" for number in range(size.keys)]
        self.bulk_keys = self.keys[: self.bulk_size]
        self.bulk_prefix = FIRST_KEY[: -len(str(size.bulk_keys_max - 1))]
        """The prefix of exactly the `bulk_keys`."""
        self.changed: dict[str, bytes] = {}
        """The result of the latest call of `change`."""
        self._padding = _random_text(max(0, size.value_bytes - RECORD_BYTES)).decode()

    @cached_property
    def values(self) -> dict[str, bytes]:
        """The current value of every key, in random order."""
        return {key: self.new_value() for key in random.sample(self.keys, self.size)}

    @cached_property
    def users(self) -> dict[str, User]:
        """The records as they are loaded, in random order."""
        numbers = random.sample(range(self.bulk_size), self.bulk_size)
        return {record_key(number): self.user(number) for number in numbers}

    def bulk_values(self, prefix: str) -> dict[str, bytes]:
        """Return rows under another prefix for a bulk write, in random order."""
        keys = random.sample(self.bulk_keys, self.bulk_size)
        return {prefix + key: self.values[key] for key in keys}

    def pick(self) -> str:
        return random.choice(self.keys)

    def pick_prefix(self, digits: int) -> str:
        """Return a random prefix that has 10^`digits` keys."""
        return self.pick()[:-digits]

    def new_value(self) -> bytes:
        return _random_text(self.value_bytes)

    def change(self, count: int) -> dict[str, bytes]:
        """Choose new values for up to `count` random keys. The caller must write them.

        The values are new because SQLite does not sync a write that changes nothing.
        """
        self.changed = {self.pick(): self.new_value() for _ in range(count)}
        self.values.update(self.changed)
        return self.changed

    def change_one(self) -> tuple[str, bytes]:
        (row,) = self.change(1).items()
        return row

    def user(self, number: int, title: str = "Name") -> User:
        name = f"{title} {number}{self._padding}"
        return User(email(number), number // TEAM_SIZE, number // REGION_SIZE, name)


def record_key(number: int) -> str:
    return f"{number:0{KEY_DIGITS}}"


def email(number: int) -> str:
    return f"user{number}@example.org"


def _random_text(length: int) -> bytes:
    """Return hexadecimal digits, which JSON and CSV carry unescaped and Snappy cannot compress."""
    return os.urandom((length + 1) // 2).hex().encode()[:length]
