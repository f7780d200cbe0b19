"""What a rescue reports: the keys that it could not read, and every other loss."""

import binascii
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

from shardkv.util.text import text_fields

LOST_KEYS_FILE: Final = "lost-keys.jsonl"
"""The file in the new store that lists the lost keys, which may be too many for memory."""


class Reason(Enum):
    """Why a key is listed. The name in lower case is its code in the JSON output."""

    UNREADABLE = "its value is damaged or missing"
    REVIVED = "it was deleted or overwritten, and returned after its value had been freed"
    DAMAGED_TABLE = "a damaged table may have held a newer value or a delete"
    DAMAGED_LOG = "a logged write to it cannot be read or replayed"
    UNDECIDED_WRITE = "a logged write to it depended on data that cannot be read"
    UNDECIDED_TRANSACTION = "the outcome of a transaction that writes it is unknown"
    INCOMPLETE_FILE = "it is a file, and one of its chunks is lost"
    INCOMPLETE_COLLECTION = "it is a Redis collection, and one of its segments is lost"
    SPANS_GROUPS = "it is a file or a Redis collection with parts in shards that were not rescued"


class LostKey(NamedTuple):
    """A key whose latest state is not known to be in the new store."""

    key: bytes
    reason: Reason
    has_older_value: bool = False
    """Whether a readable value exists, which may be outdated."""
    is_copied: bool = False
    """Whether that value is in the new store."""

    def encode(self) -> str:
        details = {
            "reason": self.reason.name.lower(),
            "has_older_value": self.has_older_value,
            "copied": self.is_copied,
        }
        return json.dumps(text_fields("key", self.key) | details)


def read_lost_keys(store: Path) -> Iterator[LostKey]:
    with (store / LOST_KEYS_FILE).open(encoding="ascii") as lines:
        for fields in map(json.loads, lines):
            is_text = "key" in fields
            key = fields["key"].encode() if is_text else binascii.a2b_base64(fields["key_base64"])
            reason = Reason[fields["reason"].upper()]
            yield LostKey(key, reason, fields["has_older_value"], fields["copied"])


class LostRange(NamedTuple):
    """The keys of one shard in `[start, end)`, of which some were lost without their names."""

    shard: int
    start: bytes
    end: bytes | None
    is_only_ttls: bool = False


@dataclass(slots=True)
class Report:
    """The result of a rescue."""

    keys: int = 0
    """The number of keys in the new store, including internal ones such as chunks."""
    lost_keys: int = 0
    """The number of lines in `LOST_KEYS_FILE`."""
    ranges: list[LostRange] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    """Losses that cannot be attributed to keys."""
    warnings: list[str] = field(default_factory=list)
    """Explanations of the result. Anything that is skipped or guessed is a loss instead."""

    @property
    def is_complete(self) -> bool:
        return not (self.lost_keys or self.ranges or self.losses)

    def add_loss(self, text: str) -> None:
        if text not in self.losses:
            self.losses.append(text)
