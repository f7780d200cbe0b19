"""Exhaustive small-case tests for the decisions about divergent replicas.

Each decision is compared with an independent formulation of its rule.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.errors import Refused, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardctrler.types import CONTROLLER
from shardkv.cluster.verify import comparison
from shardkv.cluster.verify.comparison import (
    Comparison,
    DigestComparison,
    DivergentReplica,
    Group,
    Verifier,
    compare_digests,
)
from shardkv.cluster.verify.replica_eviction import can_still_commit
from shardkv.cluster.verify.scrubber import Scrubber
from shardkv.group.statemachine import digests
from shardkv.protocol import admin
from shardkv.protocol.admin import STATUS, MemberStatus, NodeStatus, ReplicaStatus, leader_of
from shardkv.protocol.verify import (
    CONDEMN,
    DIGEST,
    DONE,
    MARK,
    READING,
    WAITING,
    DigestQuery,
    DiscardReplica,
    MarkerPosition,
    ShardDigest,
    VerifyProgress,
)
from tests.support import stores
from tests.support.memory_rows import MemoryRows

UUID = b"u" * 16
NODES = ("n1", "n2", "n3", "n4")
SILENT = None

# Who is wrong


def expected(voters: Sequence[str], said: Mapping[str, bytes]) -> tuple[list[str], bytes | None]:
    """Return the divergent nodes and the correct digest. An unresponsive voter's digest is unknown,
    so a digest is correct only if more voters report it than all other voters combined."""
    for digest in set(said.values()):
        for_it = [node for node in voters if said.get(node) == digest]
        if len(for_it) > len([node for node in voters if node not in for_it]):
            return [node for node in said if said[node] != digest], digest
    return [], None


@pytest.mark.parametrize("count", [1, 2, 3, 4])
def test_replica_is_divergent_only_against_a_voter_majority(count: int) -> None:
    """The last node is either a learner or a voter. Each node is unresponsive, has no data, or has
    one of two digests."""
    for voters in (NODES[:count], NODES[: count - 1]):
        for held in product((SILENT, b"", b"a", b"b"), repeat=count):
            said = {node: d for node, d in zip(NODES, held, strict=False) if d is not SILENT}
            odd, right = expected(voters, said)
            differ = len(set(said.values())) > 1

            verdict = compare_digests(
                voters, {node: {7: d} if d else {} for node, d in said.items()}
            )

            assert verdict == DigestComparison(
                tuple(DivergentReplica(node, (7,)) for node in said if node in odd),
                (7,) if differ and right is None else (),
                {7: right} if differ and right is not None else {},
            ), (voters, said)


def test_each_shard_is_compared_independently() -> None:
    held = {
        "n1": {1: b"a", 2: b"a", 3: b"a", 4: b"a"},
        "n2": {1: b"a", 2: b"b", 3: b"b", 4: b"a"},
        "n3": {1: b"b", 2: b"b", 3: b"c", 4: b"a"},
    }

    assert compare_digests(NODES[:3], held) == (
        (("n3", (1,)), ("n1", (2,))),
        (3,),
        {1: b"a", 2: b"b"},
    )


# What a leader does about it


class Watched(Scrubber):
    """A scrubber with scripted comparison results."""

    def __init__(self, *found: Comparison, heal: bool = True) -> None:
        nothing: Any = None
        super().__init__(nothing, nothing, nothing, addresses=dict, shards=lambda _: [7], heal=heal)
        self.left = list(found)
        self.condemned: list[str] = []

    async def _compare(self, *_: object) -> Comparison:
        return self.left.pop(0)

    async def _condemn(self, found: Comparison, divergent: DivergentReplica) -> None:
        self.condemned.append(divergent.node)


VOTERS = Group(1, UUID, "n1", NODES[:3])
AT_REST: Any = SimpleNamespace(
    core=SimpleNamespace(membership=SimpleNamespace(outgoing=(), learners=()))
)


def comparisons() -> Iterator[Comparison]:
    """Yield every result that three voters can report for a shard, and a failed comparison."""
    yield Comparison(group=VOTERS, failure="no leader")
    for held in product((SILENT, b"a", b"b"), repeat=2):
        said = {"n1": b"a"} | {n: d for n, d in zip(("n2", "n3"), held, strict=True) if d}
        yield Comparison(
            group=VOTERS,
            index=5,
            digests={node: {7: digest} for node, digest in said.items()},
            skipped={node: "silent" for node in VOTERS.voters if node not in said},
        )


def test_replica_is_condemned_only_after_two_unanimous_checks() -> None:
    async def inspect(inspector: Watched) -> Watched:
        await inspector._scrub(1, AT_REST, (7,))  # type: ignore[arg-type]
        return inspector

    async def cases() -> None:
        for first, second, heal in product([*comparisons()], [*comparisons()], (True, False)):
            one, two = ({node: d[7] for node, d in c.digests.items()} for c in (first, second))
            wrong = [n for n in expected(VOTERS.voters, one)[0]
                     if n in expected(VOTERS.voters, two)[0]]  # fmt: skip
            undecided = len(set(two.values())) > 1 and not expected(VOTERS.voters, two)[0]
            is_reported = len(set(one.values())) > 1 and bool(wrong or undecided)
            goes = heal and is_reported and len(two) == 3 and len(wrong) == 1

            inspector = await inspect(Watched(first, second, heal=heal))

            assert inspector.condemned == (wrong if goes else []), (one, two, heal)
            assert bool(inspector.warnings) == is_reported, (one, two)
            assert inspector.counts == (not first.failure, is_reported)
            assert all(node in inspector.warnings[0] for node in wrong if is_reported)

    asyncio.run(cases())


def test_no_replica_is_condemned_while_a_voter_is_unresponsive() -> None:
    """Three voters agree, so n2 is known to be wrong. But the unresponsive voter may be lost, and
    then n2 is needed."""
    five = Group(1, UUID, "n1", (*NODES, "n5"))

    async def condemned(*silent: str) -> list[str]:
        held = {node: {7: b"b" if node == "n2" else b"a"} for node in five.voters}
        held = {node: digests for node, digests in held.items() if node not in silent}
        found = Comparison(
            group=five, index=5, digests=held, skipped=dict.fromkeys(silent, "silent")
        )
        inspector = Watched(found, found)
        await inspector._scrub(1, AT_REST, (7,))  # type: ignore[arg-type]
        assert inspector.warnings
        return inspector.condemned

    assert asyncio.run(condemned()) == ["n2"]
    assert asyncio.run(condemned("n5")) == []


def test_divergence_clears_only_when_all_voters_agree() -> None:
    """An unresponsive voter may be the divergent one."""

    async def cases() -> None:
        *_, differ = comparisons()
        for now in comparisons():
            inspector = Watched(differ, differ, now, now)
            await inspector._scrub(1, AT_REST, (7,))  # type: ignore[arg-type]
            assert inspector.warnings
            await inspector._scrub(1, AT_REST, (7,))  # type: ignore[arg-type]

            alike = len(now.digests) == 3 and len({d[7] for d in now.digests.values()}) == 1
            assert bool(inspector.warnings) != alike, now

    asyncio.run(cases())


@pytest.mark.parametrize("changing", ["outgoing", "learners"])
def test_scrubbing_is_skipped_during_membership_change(changing: str) -> None:
    """A new member is still catching up, so it cannot be a witness."""
    replica: Any = SimpleNamespace(
        core=SimpleNamespace(
            membership=SimpleNamespace(**{"outgoing": (), "learners": (), changing: ("n4",)})
        )
    )

    asyncio.run(Watched()._scrub(1, replica, (7,)))  # type: ignore[arg-type]


def test_shards_are_scrubbed_round_robin() -> None:
    """The order continues if the group loses shards. A group without shards is compared as a
    whole."""
    inspector = Watched()
    held = [2, 3, 5, 9]
    inspector._shards = lambda _: held
    inspector._rng = SimpleNamespace(choice=max)  # type: ignore[assignment]
    turns = []
    for _ in range(9):
        (shard,) = inspector._next_shard(1)  # type: ignore[arg-type]
        inspector._last[1] = shard  # type: ignore[index]
        turns.append(shard)
        held = [2, 3, 9] if len(turns) > 4 else held

    assert turns == [2, 3, 5, 9, 2, 3, 9, 2, 3]
    assert inspector._next_shard(0) == ()  # type: ignore[arg-type]


# How the replicas are asked


@dataclass(frozen=True)
class Node:
    """A replica's scripted responses to the first request and to each later one. The last response
    repeats, and None means no response."""

    begins: int | Refused | None = 1
    progress_replies: tuple[VerifyProgress | Refused | None, ...] = ()
    outcome: str = "held"  # "held", "another" (mark), or the reason why it is not compared


def progress_reply(state: str, index: int = 5, term: int = 2) -> VerifyProgress:
    return VerifyProgress(state, index, term, 100, (ShardDigest(7, b"a"),) if state == DONE else ())


FINE = Node(
    progress_replies=(progress_reply(WAITING, 0, 0), progress_reply(READING), progress_reply(DONE))
)
REPLICAS = (
    FINE,
    Node(progress_replies=(*[None] * (comparison.TIMEOUTS_MAX - 1), progress_reply(DONE))),
    Node(
        progress_replies=(
            None,
            progress_reply(READING),
            *[None] * (comparison.TIMEOUTS_MAX - 1),
            progress_reply(DONE),
        )
    ),
    Node(progress_replies=(None,), outcome="stopped responding"),
    Node(progress_replies=(progress_reply(WAITING, 0, 0),), outcome="is lagging"),
    Node(progress_replies=(progress_reply(READING),), outcome="timed out after reading"),
    Node(progress_replies=(Refused("NOT_FOUND", "let go"),), outcome="let go"),
    Node(progress_replies=(progress_reply(DONE, index=6),), outcome="another"),
    Node(progress_replies=(progress_reply(DONE, term=3),), outcome="another"),
    Node(
        progress_replies=(progress_reply(READING, index=4), progress_reply(DONE)), outcome="another"
    ),
    Node(None, outcome="the node is not responding"),
    Node(Refused("UNIMPLEMENTED", ""), outcome=comparison.UNSUPPORTED),
    Node(Refused("FAILED_PRECONDITION", "it has stopped"), outcome="it has stopped"),
)


class Replicas:
    """A transport to replicas with scripted responses."""

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self.nodes = nodes
        self.asked = dict.fromkeys(nodes, 0)

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        node = self.nodes[to]
        answer: Any = MarkerPosition(5, 2)
        begin = DigestQuery(1, UUID, (), comparison.RATE_BYTES)
        if method == DIGEST and admin.decode(DigestQuery, body) == begin:
            answer = node.begins
            if type(answer) is int:
                answer = VerifyProgress(WAITING, 0, 0, 0, (), ticket=1)
        elif method == DIGEST:
            assert admin.decode(DigestQuery, body) == begin._replace(ticket=1)
            answer = node.progress_replies[min(self.asked[to], len(node.progress_replies) - 1)]
            self.asked[to] += 1
        else:
            assert (method, to) == (MARK, "n1")
        if answer is None:
            raise Unreachable("no answer")
        if isinstance(answer, Refused):
            raise answer
        return admin.encode(answer)


def test_only_states_at_the_leaders_mark_are_compared() -> None:
    """Try every combination of responses from the leader and a second replica. The third is
    healthy."""

    async def cases() -> None:
        loop = asyncio.get_running_loop()
        for leader, other in product(REPLICAS, REPLICAS):
            nodes = {"n1": leader, "n2": other, "n3": FINE}
            transport: Any = Replicas(nodes)
            verifier = Verifier(transport, {node: node for node in nodes})

            found = await verifier.compare(VOTERS, deadline=loop.time() + 20)

            if leader.outcome != "held" or other.outcome == "another":
                assert found.failure and not found.digests, (leader, other)
                continue
            fine = [node for node, one in nodes.items() if one.outcome == "held"]
            assert not found.failure and found.index == 5
            assert found.digests == {node: {7: b"a"} for node in fine}
            assert list(found.skipped) == [node for node in nodes if node not in fine]
            assert all(nodes[node].outcome in why for node, why in found.skipped.items())

    run(cases())


# Whether the data of a replica that is wrong may go


def status(node: str, *, term: int, commit: int, uuid: bytes = UUID, role: str = "leader") -> Any:
    voters = tuple(MemberStatus(number, f"n{number}", f"n{number}:1") for number in (1, 2, 3))
    replica = ReplicaStatus(
        gid=1, uuid=uuid, replica=1, role=role, stopped="", term=term, leader="", commit=commit,
        applied=0, last=9, log_bytes=0, voters=voters, outgoing=(), learners=(), config_number=1,
        shards=(),
    )  # fmt: skip
    return NodeStatus(
        node=node, cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client=node, peer="",
        http="", nshards=8, state="running", config_number=1, known=(), replicas=(replica,),
    )  # fmt: skip


def test_leader_with_higher_term_wins() -> None:
    for one, two in product((3, 4, 5), repeat=2):
        seen = {"n0": None, "n1": status("n1", term=one, commit=0)}
        seen["n2"] = status("n2", term=two, commit=0)
        seen["n3"] = status("n3", term=9, commit=0, role="follower")

        found = leader_of(1, seen)

        assert found is not None and found[1].term == max(one, two)
        assert leader_of(2, seen) is None


def test_data_is_dropped_only_after_a_later_entry_commits() -> None:
    """Try every status that the others can report before the entry at index 5 of term 2, and one
    second after it."""
    before = (None, status("n1", term=2, commit=4), status("n1", term=2, commit=4, uuid=b"x" * 16))
    after = (None, *[status("n1", term=t, commit=c) for t in (1, 2, 3) for c in (4, 5, 6)])
    marks = (MarkerPosition(5, 2), Refused("ABORTED", "it does not lead"), None)

    async def cases() -> None:
        for first, mark, then in product(before, marks, after):
            left = [first, mark, then]

            async def call(
                to: Address, method: str, body: bytes, *, timeout: float, left: Any = left
            ) -> bytes:
                answer = left.pop(0)
                assert method == (MARK if len(left) == 1 else STATUS)
                if isinstance(answer, Exception) or answer is None:
                    raise answer or Unreachable("no answer")
                return admin.encode(answer)

            transport: Any = SimpleNamespace(call=call)
            went_on = await can_still_commit(transport, {"n1": "n1"}, 1, UUID)

            leads = first is before[1] and mark is marks[0] and then is not None
            assert went_on == (
                leads and (then.replicas[0].term, then.replicas[0].commit >= 5) == (2, True)
            )

    run(cases())


def test_condemn_request_carries_majority_digest_and_witnesses() -> None:
    """The witnesses are queried before the replica's data is deleted. A node that is unresponsive
    now is not a witness."""
    asked: list[tuple[Address, str, DiscardReplica]] = []

    async def call(to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        asked.append((to, method, admin.decode(DiscardReplica, body)))
        return admin.encode(admin.Empty())

    held = {"n1": {7: b"a", 8: b"c"}, "n2": {7: b"a"}, "n3": {7: b"b", 8: b"c"}, "n4": {7: b"a"}}
    found = Comparison(
        group=Group(1, UUID, "n1", NODES), index=5, digests=held, tickets={"n2": 2, "n3": 3}
    )
    transport: Any = SimpleNamespace(call=call)
    (odd,) = found.verdict.divergent

    run(Verifier(transport, {node: f"{node}:1" for node in NODES}).condemn(found, odd))

    question = DiscardReplica(3, 7, b"a", ("n1", "n2", "n4"), ("n1:1", "n2:1", "n4:1"))
    assert asked == [("n3:1", CONDEMN, question)]


def test_digest_covers_every_row_regardless_of_slicing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The slice size must not affect the digest. Any changed byte must change it, even one that
    moves from a key to its value."""
    one, two = ({b"a": b"12", b"b": b"", b"c": b"3"}, {b"a1": b"2"})
    states = [{}, one, two, one | {b"d": b""}, *[one | {key: b"x"} for key in one]]
    states += [{k: v for k, v in one.items() if k != key} for key in one]
    seen = []
    for rows, size in ((1, 1), (2, 1_000), (1_000, 4), (1_000, 1_000)):
        monkeypatch.setattr(digests, "SLICE_ROWS", rows)
        monkeypatch.setattr(digests, "SLICE_BYTES", size)
        found = [[*digests.digests(MemoryRows(state), CONTROLLER)] for state in states]
        seen.append([part for parts in found for part in parts if isinstance(part, ShardDigest)])
        read = [sum(part for part in parts if type(part) is int) for parts in found]
        assert read == [sum(len(k) + len(v) for k, v in state.items()) for state in states]

    assert seen == seen[:1] * 4
    assert len(set(seen[0])) == len(states)


def test_digest_covers_every_row_of_a_migrating_shard() -> None:
    group = stores.Group(1)
    ours, theirs = stores.configures((1, 1, 1, 1), (2, 1, 1, 1))
    group.apply(ours)
    session = group.open()
    group.apply(stores.put(session, 1, b"before", b"v"))
    group.apply(theirs)
    group.apply(stores.put(session, 2, b"meanwhile", b"v"))

    def digest(rows: dict[bytes, bytes]) -> list[ShardDigest | int]:
        return [*digests.digests(MemoryRows(rows), group.gid, [stores.S0])][:1]

    rows = group.rows.map
    named = [key for key in rows if b"before" in key or b"meanwhile" in key + rows[key]]
    assert len(named) == 3, "two values, and the record that one has changed"
    for key in named:
        assert digest({**rows, key: rows[key] + b"x"}) != digest(rows), key
