"""Where the rows of state machines lie in the data database, and what says how far each has come.

key                            value
a <gid>                        how far the replica has come (`Progress`)
d <gid> <install> <row key>    a row of its state machine
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from raft.disk.records import NUMBER_MAX, damaged, stored_membership, unseal
from raft.types import ZERO, EntryId, GroupId, Index, Membership, Term

PROGRESS, ROWS = b"a", b"d"

PROGRESS_HEAD: Final = Struct(">B7Q")
"""The format, and the numbers of a `Progress`; the membership follows."""
_ROWS_KEY: Final = Struct(">cQQ")


class Progress(NamedTuple):
    """How far a replica's state has come. One record, in every batch.

    Invariant: `install < install_next`, and no row lies under an install of `install_next` or
    above. While `installed == applied`, nothing was applied since the last installed snapshot.
    """

    incarnation: int  # tells which replica's state this is
    install: int  # the number that its rows lie under
    install_next: int  # the first number never used
    applied: EntryId
    installed: EntryId  # where the last installed snapshot ended; zero if there was none
    membership: Membership  # at `applied`


BLANK: Final = Progress(0, 0, 1, ZERO, ZERO, Membership())


def rows_prefix(gid: GroupId, install: int) -> bytes:
    return _ROWS_KEY.pack(ROWS, gid, install)


def decode_progress(gid: GroupId, key: bytes, raw: bytes) -> Progress:
    what = f"data database, group {gid}, progress"
    body = unseal(what, key, raw)
    if len(body) < PROGRESS_HEAD.size:
        raise damaged(what, "the record is too short")
    _, *numbers = PROGRESS_HEAD.unpack_from(body)
    if max(numbers) > NUMBER_MAX or numbers[1] >= numbers[2]:
        raise damaged(what, "a number is out of range")
    incarnation, install, install_next, index, term, installed_index, installed_term = numbers
    return Progress(
        incarnation,
        install,
        install_next,
        EntryId(Index(index), Term(term)),
        EntryId(Index(installed_index), Term(installed_term)),
        stored_membership(what, body[PROGRESS_HEAD.size :]),
    )


def without_prefix(
    rows: Iterator[tuple[bytes, bytes]], length: int
) -> Iterator[tuple[bytes, bytes]]:
    """Rows, their keys without the first `length` bytes."""
    for key, value in rows:
        yield key[length:], value
