"""Where the pieces of long lists lie, and what a commit does to them (pure).

    queue                   the list: its ends, its spans of pieces, and its *home*
    {queue}/list/ID         the home: says which key has the list now (see `Rows.moved`)
    {queue}/list/ID/7       a piece: a plain list

**Why a crash loses nothing.** A piece is put by the very commit that makes the list refer to it,
and deleted by the one that drops it, or later. So a stored list always has all of its pieces. What
is left over belongs to no list, and `segment_gc.py` finds it.

**Why pieces need no checks.** None ever changes, and no name is given twice. Whoever has read the
list at one moment may read its pieces at any other. If one is gone the list has changed.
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
"""What the value of a list with a home begins with."""


def is_piece(name: bytes) -> bool:
    """Whether this is the name of a piece, or of a home."""
    return name[:1] == b"{" and _NAME.fullmatch(name) is not None


def parse_piece_name(name: bytes) -> tuple[bytes, int | None] | None:
    """The home and number of a piece, or a home and None; None for any other key."""
    found = _NAME.fullmatch(name)
    return found and (found[1], None if found[2] is None else int(found[2]))


def is_long(data: bytes | None) -> bool:
    """Whether a stored value may have pieces."""
    return data is not None and data.startswith(_LONG)


def homes_of(name: bytes) -> bytes:
    """What the homes begin with of lists that grew long at this key."""
    return b"{%b}/list/" % name


def piece_name(home: bytes, number: int) -> bytes:
    return b"%b/%d" % (home, number)


def piece_writes(
    lists: Mapping[bytes, List], before: Iterable[List], new_id: Callable[[], int]
) -> list[Written]:
    """Cut lists that have grown, and say what is to be written besides them.

    Args:
        lists: Those that will be written, by their names.
        before: Those that were there at keys that will be written, if they have a home.
        new_id: 64 bits, by chance.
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
