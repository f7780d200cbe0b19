"""Compare the replicas of a group to check that they derived the same state from the log.

Every member is told to pin its state at the next marker entry. The leader appends the marker, and
each member returns one digest per shard (`service.py` explains why they must be equal).
`compare_digests` compares them.

A state alone does not show which replica is wrong. All replicas apply the same entries by the same
rules, so a divergent one has had a local fault, such as a wrong setting, a bad disk or a bug in its
version. If a majority of the voters agrees, the others count as divergent, because that majority
decides what is committed and keeps the group running. If there are only two voters or no majority
agrees, the difference is only reported.

Each replica also checks its indexes against its own records. That finds damage which all replicas
share, and which only a new build of the index repairs. A replica that finds its key directory
damaged rebuilds it at once.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from labrpc.backoff import Backoff
from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.admin import BadAdmin, Empty, ReplicaStatus
from shardkv.protocol.verify import (
    CONDEMN,
    DIGEST,
    DONE,
    MARK,
    WAITING,
    AppendMarker,
    DamagedIndex,
    DigestQuery,
    DiscardReplica,
    MarkerPosition,
    VerifyProgress,
)

CALL_SECONDS: Final = 2.0
WAIT_SECONDS: Final = 10.0
"""How long a replica may take to reach the marker.

After that, the replica is lagging or the marker was lost in a leader change.
"""
TIMEOUTS_MAX: Final = 4
"""The number of consecutive timeouts after which a node is skipped."""
POLL_SECONDS: Final = 0.02
POLL_SECONDS_MAX: Final = 0.5
RATE_BYTES: Final = 256 * 1024 * 1024
"""The most bytes per second that each replica reads in an operator-initiated comparison."""
UNSUPPORTED: Final = "the node runs an older version; upgrade it"


class Group(NamedTuple):
    """A group's membership as reported by its leader."""

    gid: int
    uuid: bytes
    leader: str
    voters: tuple[str, ...]  # node names
    learners: tuple[str, ...] = ()

    @classmethod
    def from_status(cls, leader: str, status: ReplicaStatus) -> "Group":
        """Create a `Group` from the leader's status."""
        voters = (*status.voters, *status.outgoing)
        return cls(
            status.gid,
            status.uuid,
            leader,
            tuple(dict.fromkeys(member.node for member in voters)),
            tuple(member.node for member in status.learners),
        )


class DivergentReplica(NamedTuple):
    """A replica whose state differs from the majority's."""

    node: str
    shards: tuple[int, ...]  # the shards that differ


class DigestComparison(NamedTuple):
    """The result of comparing the digests."""

    divergent: tuple[DivergentReplica, ...]
    undecided: tuple[int, ...]  # shards that differ without a majority of voters agreeing
    majority_digests: Mapping[int, bytes]  # for each shard in which a replica differs


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The result of comparing a group's replicas."""

    group: Group
    index: int = 0  # the log index of the compared states; 0 if nothing was compared
    # node -> shard -> digest
    digests: Mapping[str, Mapping[int, bytes]] = field(default_factory=dict)
    skipped: Mapping[str, str] = field(default_factory=dict)  # node -> why it was not compared
    tickets: Mapping[str, int] = field(default_factory=dict)
    failure: str = ""  # why nothing was compared; "" if the comparison ran
    # node -> the indexes that do not match its records
    mismatches: Mapping[str, Sequence[DamagedIndex]] = field(default_factory=dict)
    damaged_directories: Sequence[str] = ()  # the nodes whose key directory was wrong

    @property
    def verdict(self) -> DigestComparison:
        return compare_digests(self.group.voters, self.digests)

    @property
    def damaged_indexes(self) -> list[DamagedIndex]:
        """The indexes that would still be damaged after the divergent replicas are replaced."""
        divergent = {one.node for one in self.verdict.divergent}
        found = [each for node, each in self.mismatches.items() if node not in divergent]
        return sorted({index for each in found for index in each})

    @property
    def shards(self) -> int:
        """The number of shards compared."""
        return len({shard for digests in self.digests.values() for shard in digests})


def compare_digests(
    voters: Collection[str], by_node: Mapping[str, Mapping[int, bytes]]
) -> DigestComparison:
    """Determine which replicas differ from the majority.

    Args:
        voters: All of the group's voting nodes, including those that did not respond.
        by_node: For each responding node, the digest of each shard that it has.
    """
    differs: dict[str, list[int]] = {}
    undecided: list[int] = []
    majority: dict[int, bytes] = {}
    for shard in sorted({shard for digests in by_node.values() for shard in digests}):
        by_digest: dict[bytes, list[str]] = {}
        for node, digests in by_node.items():
            by_digest.setdefault(digests.get(shard, b""), []).append(node)
        if len(by_digest) == 1:
            continue
        for digest, holders in by_digest.items():
            if 2 * sum(node in voters for node in holders) > len(voters):
                majority[shard] = digest
                for node in by_node:
                    if node not in holders:
                        differs.setdefault(node, []).append(shard)
                break
        else:
            undecided.append(shard)
    divergent = tuple(DivergentReplica(node, tuple(shards)) for node, shards in differs.items())
    return DigestComparison(divergent, tuple(undecided), majority)


class _RetryComparison(Exception):
    """The replicas did not pin their state at the same marker."""


class Verifier:
    """A client that compares the replicas of groups.

    Args:
        addresses: The client address of each node, by name.
        progress: Called after each poll with the report of the replica that has read the least.
    """

    def __init__(
        self,
        transport: Transport,
        addresses: Mapping[str, str],
        progress: Callable[[VerifyProgress], object] = lambda _: None,
    ) -> None:
        self._progress = progress
        self._transport = transport
        self._addresses = addresses

    async def compare(
        self,
        group: Group,
        *,
        deadline: float,
        shards: Sequence[int] = (),
        bytes_per_second: int = RATE_BYTES,
    ) -> Comparison:
        """Compare the replicas of a group at one log index.

        Args:
            deadline: The deadline on the event loop's clock.
            shards: The shards to compare, or all if empty.
        """
        query = DigestQuery(group.gid, group.uuid, tuple(shards), bytes_per_second)
        nodes = dict.fromkeys((*group.voters, *group.learners))
        begun = await asyncio.gather(*(self._query(node, query) for node in nodes))
        tickets, skipped = {}, {}
        for node, reply in zip(nodes, begun, strict=True):
            if isinstance(reply, VerifyProgress):
                tickets[node] = reply.ticket
            else:
                skipped[node] = reply or "the node is not responding"
        if group.leader not in tickets:
            why = skipped.get(group.leader, "no longer a member")
            return Comparison(group=group, skipped=skipped, failure=f"leader {group.leader}: {why}")
        try:
            mark = AppendMarker(group.gid, group.uuid)
            marked = await self._call(group.leader, MARK, mark, MarkerPosition)
            by_node = await self._collect_digests(group, query, tickets, skipped, marked, deadline)
        except (RpcError, BadAdmin, _RetryComparison) as error:
            return Comparison(group=group, skipped=skipped, failure=str(error))
        return Comparison(
            group=group,
            index=marked.index,
            digests={node: dict(reply.digests) for node, reply in by_node.items()},
            skipped=skipped,
            tickets=tickets,
            mismatches={node: reply.damaged_indexes for node, reply in by_node.items()},
            damaged_directories=[node for node in by_node if by_node[node].has_damaged_directory],
        )

    async def condemn(self, found: Comparison, divergent: DivergentReplica) -> None:
        """Tell a divergent replica to stop and delete itself, so that self-healing replaces it.

        Raises:
            RpcError: The node did not respond or could not confirm that its replica differs.
        """
        shard, majority = divergent.shards[0], found.verdict.majority_digests
        others = tuple(
            node for node, own in found.digests.items() if own.get(shard, b"") == majority[shard]
        )
        addresses = tuple(self._addresses.get(node, "") for node in others)
        request = DiscardReplica(
            found.tickets[divergent.node], shard, majority[shard], others, addresses
        )
        await self._call(divergent.node, CONDEMN, request, Empty)

    async def _collect_digests(
        self,
        group: Group,
        query: DigestQuery,
        tickets: Mapping[str, int],
        skipped: dict[str, str],
        marked: MarkerPosition,
        deadline: float,
    ) -> dict[str, VerifyProgress]:
        """Return each replica's final report, adding replicas that fail to `skipped`.

        Raises:
            _RetryComparison: The leader's replica returned no digests, or a replica reached another
                marker first.
        """
        loop = asyncio.get_running_loop()
        marker_deadline = loop.time() + WAIT_SECONDS
        backoff = Backoff(None, POLL_SECONDS, POLL_SECONDS_MAX)
        by_node: dict[str, VerifyProgress] = {}
        left, timeouts = dict(tickets), dict.fromkeys(tickets, 0)
        while left:
            answers = await asyncio.gather(
                *(self._query(node, query._replace(ticket=at)) for node, at in left.items())
            )
            now = loop.time()
            if reports := [reply for reply in answers if isinstance(reply, VerifyProgress)]:
                self._progress(min(reports, key=lambda report: report.bytes_read))
            for node, reply in zip(list(left), answers, strict=True):
                timeouts[node] = timeouts[node] + 1 if reply is None else 0
                if reply is None:
                    if timeouts[node] < TIMEOUTS_MAX:
                        continue  # A single reply may have been lost.
                    skipped[node] = "the node stopped responding"
                elif isinstance(reply, str):
                    skipped[node] = reply
                elif reply.state == WAITING:
                    if now < marker_deadline:
                        continue
                    skipped[node] = "the replica is lagging"
                elif (reply.index, reply.term) != (marked.index, marked.term):
                    raise _RetryComparison("another comparison interfered; try again")
                elif reply.state == DONE:
                    by_node[node] = reply
                elif now < deadline:
                    continue
                else:
                    skipped[node] = f"timed out after reading {reply.bytes_read} bytes"
                del left[node]
                if node == group.leader and node in skipped:
                    raise _RetryComparison(f"leader {node}: {skipped[node]}")
            if left:
                await asyncio.sleep(backoff.next())
        return {node: by_node[node] for node in tickets if node in by_node}

    async def _query(self, node: str, query: DigestQuery) -> VerifyProgress | str | None:
        """Return a replica's progress, the reason it rejected the query, or None on no response."""
        try:
            return await self._call(node, DIGEST, query, VerifyProgress)
        except Refused as error:
            return UNSUPPORTED if error.code == "UNIMPLEMENTED" else error.message
        except RpcError, BadAdmin:
            return None

    async def _call[ReplyT: tuple[object, ...]](
        self, node: str, method: str, request: tuple[object, ...], reply_type: type[ReplyT]
    ) -> ReplyT:
        to = self._addresses.get(node, "")
        if not to:
            raise Refused("NOT_FOUND", f"the address of {node} is unknown")
        return await call_node(
            self._transport, to, method, reply_type, request, seconds=CALL_SECONDS
        )
