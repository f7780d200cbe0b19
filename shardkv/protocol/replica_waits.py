"""The RPC with which a client waits until its writes are on more replicas than a majority.

=========  ============================================================================
request    [format, gid, config number, wait_ms, [shard, ...]]
reply      [format, status, leader's client address or "", index, write quorum,
           [voter, ...], [nil or the rejection of a shard that is not served here, ...]]
voter      [node, match index, milliseconds since its last response, whether it is in sync]
=========  ============================================================================

The leader responds as soon as enough voters have the index, or else after `wait_ms`. The RPC
changes nothing, so it needs no feature level.
"""

from typing import Final, NamedTuple

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.limits import KIB, SLOTS
from shardkv.common.types import Answer
from shardkv.protocol.fields import array, flag, group_id, list_of, optional, shard_id, string, uint
from shardkv.protocol.kv import FORMAT, BadFrame, Status, decode_status, message, pack
from shardkv.protocol.reads import decode_refusal, encode_refusal

WAIT_FOR_REPLICAS: Final = "replicas.wait"
"""The RPC method name."""
WAIT_MS_MAX: Final = 250
"""The longest wait of one call. A client that needs more time calls again."""
_VOTERS_MAX: Final = 1_000


class WaitRequest(NamedTuple):
    """A request to a group's leader to wait for the current state of some shards."""

    gid: GroupId
    config_number: int
    wait_ms: int
    shards: tuple[ShardId, ...]


class Voter(NamedTuple):
    """What the leader knows about one voter, which may be the leader itself."""

    node: str
    match: int  # the log is on its disk up to this index
    silent_ms: int
    is_in_sync: bool  # whether writes wait for it; see `server/replica_waits.py`


class ReplicaReport(NamedTuple):
    """How far the voters of a group have stored its log.

    Attributes:
        log_index: A committed index that covers every write to the served shards that was
            acknowledged before the request arrived.
        write_quorum: The leader's `write_quorum` setting, or else the number of voters.
        rejections: For each requested shard, None if the group serves it.
    """

    status: Status
    leader: str = ""
    log_index: int = 0
    write_quorum: int = 0
    voters: tuple[Voter, ...] = ()
    rejections: tuple[Answer | None, ...] = ()

    def confirmed(self, index: int) -> int:
        """Return the number of voters that have the log up to `index` on disk."""
        return sum(voter.match >= index for voter in self.voters)

    def required(self, index: int) -> int:
        """Return how many voters must have `index`. The wait is over once `confirmed` reaches it.

        The result exceeds `confirmed` as long as a voter that is in sync lacks the index.
        """
        awaited = sum(voter.match >= index or voter.is_in_sync for voter in self.voters)
        return max(awaited, self.write_quorum, len(self.voters) // 2 + 1)


decode_wait: Final = message(
    WaitRequest, group_id, uint("config number"), uint("wait_ms", 0, WAIT_MS_MAX),
    list_of("shards", shard_id, 1, SLOTS), bytes_max=3 * SLOTS + KIB,
)  # fmt: skip


def encode_report(report: ReplicaReport) -> bytes:
    *fields, rejections = report
    return pack((FORMAT, *fields, [each and encode_refusal(each) for each in rejections]))


def _decode_rejection(row: object) -> Answer:
    rejection = decode_refusal(row)
    if not isinstance(rejection, Answer):
        raise BadFrame("the rejection of a shard must have a result code")
    return rejection


_decode_voter: Final = array(Voter, string("node"), uint("index"), uint("silence"), flag("in sync"))
decode_report: Final = message(
    ReplicaReport, decode_status, string("leader"), uint("index"), uint("write quorum"),
    list_of("voters", _decode_voter, 0, _VOTERS_MAX),
    list_of("shards", optional(_decode_rejection), 0, SLOTS),
)  # fmt: skip
