"""Compares the replicas of a group: whether all have made the same of their log, and who has not.

Every member is told to hold its state at the next mark in the group's log, the leader puts the mark
there, and each answers with a digest a shard (`service.py` says why these must be equal).
`compare_digests` compares them.

Which replica is wrong? Nothing in a state says so. Each follows from the same entries by the same
rules, so one that differs has met a fault of its own: a setting, a bad disk, a defect of a version.
Where a majority of the voters agrees, it is who differs from them: they decide what is committed,
and by them the group goes on. Of two that differ nobody knows, nor where no majority agrees; then
it is only told.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from shardkv.diagnosis.ask_nodes import answer_of
from shardkv.protocol.admin import BadAdmin, ReplicaStatus
from shardkv.protocol.verify import (
    ASK,
    BEGIN,
    CONDEMN,
    DONE,
    MARK,
    WAITING,
    Ask,
    Begin,
    Begun,
    Condemn,
    Condemned,
    Mark,
    Marked,
    VerifyProgress,
)

CALL_SECONDS: Final = 2.0
WAIT_SECONDS: Final = 10.0
"""A replica that has not come to the mark by then lags, or the mark was lost with a leadership."""
SILENT_MAX: Final = 4
"""A node that has given so many answers in a row too late is not asked again."""
POLL_SECONDS: Final = 0.02
POLL_SECONDS_MAX: Final = 0.5
RATE_BYTES: Final = 64 * 1024 * 1024
"""How many bytes a second each replica reads when an operator asks."""
OLDER: Final = "the node's version does not support verification"

Answer = TypeVar("Answer", bound=tuple[object, ...])


class Group(NamedTuple):
    """A group, as its leader knows it."""

    gid: int
    uuid: bytes
    leader: str
    voters: tuple[str, ...]  # nodes
    learners: tuple[str, ...] = ()

    @classmethod
    def of(cls, leader: str, status: ReplicaStatus) -> "Group":
        """From what the node that leads it says."""
        voters = (*status.voters, *status.outgoing)
        return cls(
            status.gid,
            status.uuid,
            leader,
            tuple(dict.fromkeys(member.node for member in voters)),
            tuple(member.node for member in status.learners),
        )


class DivergentReplica(NamedTuple):
    """A replica whose state is not that of the majority."""

    node: str
    shards: tuple[int, ...]  # in which it differs


class Verdict(NamedTuple):
    """What follows from the digests."""

    odd: tuple[DivergentReplica, ...]
    undecided: tuple[int, ...]  # shards that differ, and no majority of the voters agrees
    right: Mapping[int, bytes]  # what the majority has of the shards that somebody has otherwise


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """How the replicas of a group compare."""

    group: Group
    index: int = 0  # the entry that their states follow; 0: nothing was compared
    held: Mapping[str, Mapping[int, bytes]] = field(default_factory=dict)  # node -> shard -> digest
    skipped: Mapping[str, str] = field(default_factory=dict)  # node -> why it was not compared
    tickets: Mapping[str, int] = field(default_factory=dict)
    trouble: str = ""  # why nothing was compared; "" if something was

    @property
    def verdict(self) -> Verdict:
        return compare_digests(self.group.voters, self.held)

    @property
    def shards(self) -> int:
        """How many shards were compared."""
        return len({shard for digests in self.held.values() for shard in digests})


def compare_digests(voters: Collection[str], held: Mapping[str, Mapping[int, bytes]]) -> Verdict:
    """Say who differs. Pure.

    Args:
        voters: All nodes that vote in the group, whether they answered or not.
        held: Of each node that answered, the digest of each shard that it has something of.
    """
    differs: dict[str, list[int]] = {}
    undecided: list[int] = []
    right: dict[int, bytes] = {}
    for shard in sorted({shard for digests in held.values() for shard in digests}):
        camps: dict[bytes, list[str]] = {}
        for node, digests in held.items():
            camps.setdefault(digests.get(shard, b""), []).append(node)
        if len(camps) == 1:
            continue
        for digest, camp in camps.items():
            if 2 * sum(node in voters for node in camp) > len(voters):
                right[shard] = digest
                for node in held:
                    if node not in camp:
                        differs.setdefault(node, []).append(shard)
                break
        else:
            undecided.append(shard)
    odd = tuple(DivergentReplica(node, tuple(shards)) for node, shards in differs.items())
    return Verdict(odd, tuple(undecided), right)


class _RetryComparison(Exception):
    """The replicas did not meet at one mark."""


class Verifier:
    """Compares groups.

    Args:
        places: Node name -> where it takes clients' calls.
    """

    def __init__(self, transport: Transport, places: Mapping[str, str]) -> None:
        self._transport = transport
        self._places = places

    async def compare(
        self,
        group: Group,
        *,
        deadline: float,
        shards: Sequence[int] = (),
        bytes_per_second: int = RATE_BYTES,
    ) -> Comparison:
        """Compare the replicas of a group at one place in its log.

        Args:
            deadline: In loop seconds.
            shards: Only these; none: all.
        """
        begin = Begin(group.gid, group.uuid, tuple(shards), bytes_per_second)
        nodes = (*group.voters, *(node for node in group.learners if node not in group.voters))
        begun = await asyncio.gather(*(self._begin(node, begin) for node in nodes))
        tickets = {node: one for node, one in zip(nodes, begun, strict=True) if type(one) is int}
        skipped = {node: one for node, one in zip(nodes, begun, strict=True) if type(one) is str}
        if group.leader not in tickets:
            why = skipped.get(group.leader, "no longer a member")
            return Comparison(group=group, skipped=skipped, trouble=f"leader {group.leader}: {why}")
        try:
            mark = Mark(group.gid, group.uuid)
            marked = await self._ask(group.leader, MARK, mark, Marked)
            held = await self._digests(group, tickets, skipped, marked, deadline)
        except (RpcError, BadAdmin, _RetryComparison) as error:
            return Comparison(group=group, skipped=skipped, trouble=str(error))
        return Comparison(
            group=group, index=marked.index, held=held, skipped=skipped, tickets=tickets
        )

    async def condemn(self, found: Comparison, odd: DivergentReplica) -> None:
        """Have a replica that differs from the majority stop, and go: healing makes a new one.

        Raises:
            RpcError: it did not answer, or does not find that it differs.
        """
        shard, right = odd.shards[0], found.verdict.right
        others = tuple(
            node for node, held in found.held.items() if held.get(shard, b"") == right[shard]
        )
        places = tuple(self._places.get(node, "") for node in others)
        question = Condemn(found.tickets[odd.node], shard, right[shard], others, places)
        await self._ask(odd.node, CONDEMN, question, Condemned)

    async def _begin(self, node: str, begin: Begin) -> int | str:
        """The ticket; or why there is none."""
        try:
            return (await self._ask(node, BEGIN, begin, Begun)).ticket
        except Refused as error:
            return OLDER if error.code == "UNIMPLEMENTED" else error.message
        except (RpcError, BadAdmin):
            return "the node is not responding"

    async def _digests(
        self,
        group: Group,
        tickets: Mapping[str, int],
        skipped: dict[str, str],
        marked: Marked,
        deadline: float,
    ) -> dict[str, dict[int, bytes]]:
        """What each replica holds at the mark; who never says so gets into `skipped`.

        Raises:
            _RetryComparison: the leader's own replica never came to the mark, or it met another one
            first.
        """
        loop = asyncio.get_running_loop()
        late, pause = loop.time() + WAIT_SECONDS, POLL_SECONDS
        held: dict[str, dict[int, bytes]] = {}
        left, silent = dict(tickets), dict.fromkeys(tickets, 0)
        while left:
            answers = await asyncio.gather(*(self._told(node, at) for node, at in left.items()))
            now = loop.time()
            for node, told in zip(list(left), answers, strict=True):
                silent[node] = silent[node] + 1 if told is None else 0
                if told is None:
                    if silent[node] < SILENT_MAX:
                        continue  # an answer may be lost
                    skipped[node] = "the node stopped responding"
                elif isinstance(told, str):
                    skipped[node] = told
                elif told.state == WAITING:
                    if now < late:
                        continue
                    skipped[node] = "the replica is lagging"
                elif (told.index, told.term) != (marked.index, marked.term):
                    raise _RetryComparison("another comparison interfered; try again")
                elif told.state == DONE:
                    held[node] = {one.shard: one.digest for one in told.digests}
                elif now < deadline:
                    continue
                else:
                    skipped[node] = f"timed out after reading {told.bytes_read} bytes"
                del left[node]
                if node == group.leader and node in skipped:
                    raise _RetryComparison(f"leader {node}: {skipped[node]}")
            if left:
                await asyncio.sleep(pause)
                pause = min(2 * pause, POLL_SECONDS_MAX)
        return {node: held[node] for node in tickets if node in held}

    async def _told(self, node: str, ticket: int) -> VerifyProgress | str | None:
        """How far a replica is, or why it never will be; None: no answer."""
        try:
            return await self._ask(node, ASK, Ask(ticket), VerifyProgress)
        except Refused as error:
            return error.message
        except (RpcError, BadAdmin):
            return None

    async def _ask(
        self, node: str, method: str, question: tuple[object, ...], answer: type[Answer]
    ) -> Answer:
        to = self._places.get(node, "")
        if not to:
            raise Refused("NOT_FOUND", f"the address of {node} is unknown")
        return await answer_of(self._transport, to, method, answer, question, seconds=CALL_SECONDS)
