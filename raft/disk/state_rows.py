"""The key layout of the data database, and the progress record of each replica.

key                            value
a <gid>                        the replica's progress record (`ApplyProgress`)
d <gid> <install> <row key>    a row of its state machine
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from raft.disk.records import NUMBER_MAX, corruption_error, decode_stored_membership, unseal
from raft.types import ZERO, EntryId, GroupId, Index, Membership, Term

PROGRESS, ROWS = b"a", b"d"

PROGRESS_HEAD: Final = Struct(">B7Q")
"""The format byte and the numeric fields of an `ApplyProgress`. The membership follows them."""
_ROWS_KEY: Final = Struct(">cQQ")


class ApplyProgress(NamedTuple):
    """A replica's applied index and related metadata, written with every batch.

    Invariant: `install < install_next`, and no row has an install number of `install_next` or
    above. If `installed == applied`, nothing has been applied since the last snapshot was
    installed.
    """

    incarnation: int  # identifies the replica that owns this state
    install: int  # the install number of the live rows
    install_next: int  # the lowest unused install number
    applied: EntryId
    installed: EntryId  # the last entry of the latest installed snapshot, or zero
    membership: Membership  # as of `applied`


INITIAL_PROGRESS: Final = ApplyProgress(0, 0, 1, ZERO, ZERO, Membership())


def rows_prefix(gid: GroupId, install: int) -> bytes:
    return _ROWS_KEY.pack(ROWS, gid, install)


def split_row_key(key: bytes) -> tuple[GroupId, int, bytes]:
    """Return the group, the install number and the state machine's key of a stored row."""
    _, gid, install = _ROWS_KEY.unpack_from(key)
    return GroupId(gid), install, key[_ROWS_KEY.size :]


def decode_progress(gid: GroupId, key: bytes, raw: bytes) -> ApplyProgress:
    what = f"data database, group {gid}, progress"
    body = unseal(what, key, raw)
    if len(body) < PROGRESS_HEAD.size:
        raise corruption_error(what, "the record is too short")
    _, *numbers = PROGRESS_HEAD.unpack_from(body)
    if max(numbers) > NUMBER_MAX or numbers[1] >= numbers[2]:
        raise corruption_error(what, "a number is out of range")
    incarnation, install, install_next, index, term, installed_index, installed_term = numbers
    return ApplyProgress(
        incarnation,
        install,
        install_next,
        EntryId(Index(index), Term(term)),
        EntryId(Index(installed_index), Term(installed_term)),
        decode_stored_membership(what, body[PROGRESS_HEAD.size :]),
    )


def without_prefix(
    rows: Iterator[tuple[bytes, bytes]], length: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows with the first `length` bytes of each key removed."""
    for key, value in rows:
        yield key[length:], value
