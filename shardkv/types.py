"""The nouns of the store: keys and rows, and what a group answers.

A configuration's nouns (`ShardId`, `ConfigNumber`, `ShardConfig`) are the controller's.
"""

from enum import Enum, IntEnum
from typing import Final, NamedTuple, NewType, TypeAlias

import msgpack

Version = NewType("Version", int)
"""A key's version: 0 while it is absent, and higher after each write. No version of a key is ever
given to another of its values; `statemachine/shard.py` says how far it rises, and why."""
SessionId = NewType("SessionId", int)
"""A number from a counter kept in the shard, from 1; given by `OpenSession`, never twice."""
Generation = NewType("Generation", int)
"""The index of the entry that began a copy of a shard here: never the same for two copies."""
CopyId = NewType("CopyId", int)
"""Which copy of a shard a source gives out: the index of the source's entry that began it, or after
a recovery a number above all indexes (`statemachine/epochs.py`). Every change of the shard since
that entry has a change row. A copy that begins again gets a new id."""

NO_GENERATION: Final = Generation(0)
NO_COPY: Final = CopyId(0)


class Row(NamedTuple):
    """A key's value and version; `ABSENT` (None at version 0) where there is none."""

    value: bytes | None
    version: Version


ABSENT: Final = Row(None, Version(0))


class Code(IntEnum):
    """What kind of answer. Recorded in sessions and sent to clients: a number keeps its meaning.

    What an answer's `facts` hold stands beside each code.
    """

    OK = 0  # (the key's version) | (one version an operation of a batch; 0 of a delete)
    #         | (the session opened) | (): done, now or before
    #         | (0, horizon): a hinted write's delete, or any single delete of a tracked key
    #         Of a transaction an addition has three: version, size of the sum, 1 if it is negative.
    # Refusals that are final, and recorded in the session like any other answer.
    # Of a batch or a transaction the first two have a second fact: which operation it was, from 0.
    VERSION_MISMATCH = 1  # (current version): `if_version` asked for another one
    VALUE_TOO_LONG = 2  # (bytes it would have): the append was not done
    NAME_REUSED = 3  # (): another request had the name that the client gave this one
    CHECK_FAILED = 4  # (which check of a transaction, from 0; its key's version)
    NOT_A_NUMBER = 5  # (which operation): no number to add to, or the sum is too large
    TAKEN = 6  # (): another transaction has locked a key, or the shard has its fill of parts
    SETTLED = 7  # (): somebody asked what became of it before it came, and was told: nothing
    SUPERSEDED = 8  # (): the writer of this hinted write has written the key since
    # Refused by the session table. Never recorded.
    SESSION_EXPIRED = 10  # (): the shard forgot the session, for ever
    SEQUENCE_STALE = 11  # (): acknowledged by the client before; its answer is gone
    SEQUENCE_OVER_WINDOW = 12  # (window): too many requests in flight in one session; see `LOCKED`
    SEQUENCE_REUSED = 13  # (): another command had this sequence
    SESSIONS_FULL = 14  # (limit): no session is opened until some expire
    NAMES_FULL = 15  # (limit): the shard remembers no more request names; not done
    # Not here. Nothing was touched: the same request may go to another group, or come again.
    WRONG_GROUP = 20  # (config number[, the owner by it]): the shard is not served here
    NOT_READY = 21  # (config number, source group): it is on its way from there
    ELSEWHERE = 23  # (shard): another shard of the transaction is not served here
    GONE = 24  # (): the home knows nothing of the transaction, and can never do it any more
    TOO_EARLY = 25  # (the group's level): some node may not know the command yet
    # Steps of configurations and copies.
    OLD = 30  # (config number): a later configuration has decided about the shard
    NOT_NEXT = 31  # (config number): configurations are taken one by one
    UNSETTLED = 32  # (config number): shards are still on their way here, or away
    OUT_OF_STEP = 33  # (): another copy, cursor or phase than the staged one
    BAD_COMMAND = 40  # (): not a command that a leader should have let in


class Answer(NamedTuple):
    """What a group says to one command: a code and a few whole numbers, small enough to record."""

    code: Code
    facts: tuple[int, ...] = ()

    def encode(self) -> bytes:
        """A msgpack array `[code, fact, ...]`; `command_codec.decode_answer` reads it."""
        data: bytes = msgpack.packb((self.code, *self.facts))
        return data


DONE: Final = Answer(Code.OK)
LOCKED: Final = Answer(Code.SEQUENCE_OVER_WINDOW, (0,))
"""A transaction has locked the key for some milliseconds: nothing was done, ask again. Clients of
all versions know this code, and put off what gets it. The window of 0 tells it from a full one."""


class Living(NamedTuple):
    """A row, and how many seconds its key still lives; None: it stays."""

    value: bytes | None
    version: Version
    remaining: float | None


class Keep(Enum):
    """What may stand where a number of seconds does."""

    KEEP = "keep"


KEEP: Final = Keep.KEEP
"""As `ttl` of a write: the key ends when it would have ended without it, or stays if it would have
stayed."""


class Put(NamedTuple):
    """Write the key."""

    key: bytes | str
    value: bytes | str
    if_version: int | None = None
    ttl: float | Keep | None = None
    """Seconds after which the key ends by itself; None: it stays; `KEEP`: its end stays as it is.
    """


class Append(NamedTuple):
    """Add to the end of the key's value; absent counts as empty."""

    key: bytes | str
    value: bytes | str
    if_version: int | None = None
    ttl: float | Keep | None = None
    """Seconds after which the key ends by itself; None: it stays; `KEEP`: its end stays as it is.
    """


class Delete(NamedTuple):
    """Make the key absent; done too if it is absent already."""

    key: bytes | str
    if_version: int | None = None


BatchOperation: TypeAlias = Put | Append | Delete
