"""Storage layout of the segments of long lists, and the writes that maintain them.

Identifiers call a segment a *piece*, and a list's owner record its *home*.

    queue                   the list: its ends, its spans of segments, and its owner record's key
    {queue}/list/ID         the owner record: the key that holds the list now (see `Rows.moved`)
    {queue}/list/ID/7       a segment, stored as a plain list

**Crash safety.** A stored list always has all of its segments. This holds because a segment is
written by the same commit that makes the list refer to it, and is deleted no earlier than the
commit that drops the reference. Any leftover segment belongs to no list, and `segment_gc.py`
deletes it.

**Segments need no version checks.** They are immutable, and their keys are never reused. A reader
that has read the list at one point in time may therefore read its segments at any later time. If a
segment is missing, the list has changed.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from shardkv.redis.data.long_list import List
from shardkv.redis.data.values import MARK, pack_effects
from shardkv.transactions import Written
from shardkv.types import Delete, Put

_NAME: Final = re.compile(rb"(\{.*\}/list/[0-9a-f]{16})(?:/([0-9]{1,19}))?", re.DOTALL)
_LONG: Final = MARK + pack_effects([("LHOME", b"", b"", 0)])[:7]
"""Prefix of the stored value of a list that has an owner record."""


def is_piece(name: bytes) -> bool:
    """Return whether this is the key of a segment or an owner record."""
    return name[:1] == b"{" and _NAME.fullmatch(name) is not None


def parse_piece_name(name: bytes) -> tuple[bytes, int | None] | None:
    """Parse a key into its owner record's key and its segment number.

    The number is None for an owner record itself. The result is None for any other key.
    """
    found = _NAME.fullmatch(name)
    return found and (found[1], None if found[2] is None else int(found[2]))


def is_long(data: bytes | None) -> bool:
    """Return whether a stored value may have segments."""
    return data is not None and data.startswith(_LONG)


def homes_of(name: bytes) -> bytes:
    """Return the key prefix of the owner records of lists that were segmented at this key."""
    return b"{%b}/list/" % name


def piece_name(home: bytes, number: int) -> bytes:
    return b"%b/%d" % (home, number)


def piece_writes(
    lists: Mapping[bytes, List], before: Iterable[List], new_id: Callable[[], int]
) -> list[Written]:
    """Segment the lists that have grown, and return the writes to segments and owner records.

    Args:
        lists: The lists that will be written, by store key.
        before: The lists with an owner record that were previously at the keys being written.
        new_id: Returns 64 random bits.
    """
    writes: list[Written] = []
    for name, value in lists.items():
        made = value.cut()
        if made and not value.home:
            value.settle(homes_of(name) + b"%016x" % new_id(), name)
            writes.append(Put(value.home, name, 0))
        elif value.home and value.owner != name:
            value.settle(value.home, name)
            writes.append(Put(value.home, name))
        for number, items in made:
            writes.append(
                Put(piece_name(value.home, number), MARK + pack_effects([("RPUSH", *items)]))
            )
    living = {value.home for value in lists.values()}
    for value in before:
        numbers = value.dropped if value.home in living else [*value.dropped, *value.pieces]
        writes += [Delete(piece_name(value.home, number)) for number in numbers]
        if value.home not in living:
            writes.append(Delete(value.home))
    return writes
