"""Sends a blocking client's gets to a follower while their group's leader is saturated.

A follower read is linearizable too (`shardkv/group/server/reads.py`), so the caller sees no
difference. It is not the default, because a leader with CPU time to spare serves the gets of many
clients with one round of heartbeats, and its state is always up to date.

A saturated leader says so in its replies. The client then picks one of the group's members at
random, which may be the leader, and reads from it for `SPREAD_SECONDS`. After that it returns to
the leader, so the clients redistribute themselves for as long as the leader stays saturated.

**Only a row completes a read.** After any other outcome, the caller asks the leader, so retries,
redirects and errors exist only in the engine. Like `calling_thread.py`, this module takes no lock.
"""

from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from labrpc.errors import RpcError
from labrpc.transport import Address
from raft.types import GroupId
from shardkv.client.engine.leader_link import LeaderLink
from shardkv.common.types import Row
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.kv import BadFrame
from shardkv.protocol.reads import (
    READ,
    KeyRead,
    ReadFrame,
    ReadRejection,
    ServedRow,
    decode_read_reply,
    encode_read,
)

if TYPE_CHECKING:
    from labrpc.grpc.client.blocking import BlockingConnection

SPREAD_SECONDS: Final = 1.0
"""How long a client reads from the member that it has picked."""
REPLY_SECONDS: Final = 0.25
"""How long a read waits for a follower before it goes to the leader."""
PAUSE_SECONDS: Final = 5.0
"""How long a client reads only from the leader after a follower has failed."""


class _Choice(NamedTuple):
    follower: Address | None  # None for the leader
    until: float


class FollowerReads:
    """One client's choice of a member for each group whose leader is saturated.

    Attributes:
        choices: Usually empty, so that the hot path can skip this object.
    """

    def __init__(self, rng: Random) -> None:
        self.choices: dict[GroupId, _Choice] = {}
        self._rng = rng

    def on_saturated(self, link: LeaderLink, leader: Address, now: float) -> None:
        """Pick a member of a group whose leader is saturated, unless one is picked already."""
        if link.gid not in self.choices and (members := link.members):
            member = self._rng.choice(members)
            follower = None if member == leader else member
            self.choices[link.gid] = _Choice(follower, now + SPREAD_SECONDS)

    def follower(self, gid: GroupId, now: float) -> Address | None:
        """Return the follower that serves a group's gets now, or None for the leader."""
        choice = self.choices.get(gid)
        if choice is not None and now < choice.until:
            return choice.follower
        self.choices.pop(gid, None)
        return None

    def followers(self, now: float) -> list[Address]:
        """Return all followers that are in use."""
        return [each for gid in list(self.choices) if (each := self.follower(gid, now))]

    def read(
        self, connection: "BlockingConnection", link: LeaderLink, key: bytes, now: float
    ) -> Row | None:
        """Read a key from a follower. Return None if the leader must be asked instead."""
        frame = ReadFrame(link.gid, link.config_number, False, 0, (KeyRead(key, NO_POSITION),))
        try:
            body = connection.call(READ, encode_read(frame), REPLY_SECONDS)
            results = decode_read_reply(body).results
        except RpcError, BadFrame:
            results = ()
        if len(results) != 1 or isinstance(results[0], ReadRejection):
            self.choices[link.gid] = _Choice(None, now + PAUSE_SECONDS)
            return None
        return results[0].row if isinstance(results[0], ServedRow) else None
