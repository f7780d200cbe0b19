"""Extra Raft scenarios that the official tests do not cover, run by the same tester.

The course's network drops messages and delays replies, but it never delays or duplicates a request.
Raft tolerates all of these: its "RPCs are idempotent" (Raft (extended), section 5.5), and a reply
is valid only for the term in which the request was sent. A server that relies on state read before
an `await`, or that trusts every message, passes the official suite but fails here.

All timing and randomness come from the cluster, so a seed reproduces each scenario.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from labrpc.sim.labnet import CallFaults
from labs.harness.edition import LabFailure
from labs.harness.raft_cluster import RaftCluster

LOOK_SECONDS: Final = 0.01
TRIES_TO_AGREE: Final = 6
"""The number of attempts to reach agreement, each lasting up to 10 s."""
HELD_SECONDS: Final = 40.0
TRIES_MAX: Final = 20
REST_SECONDS: Final = 3.0
"""The delay between the last fault and the final check, in which late messages still arrive."""

FaultChooser = Callable[[Random, bool], CallFaults]
"""Chooses the fate of an RPC from an RNG and whether the caller is the leader."""


def late_votes(rng: Random, leads: bool) -> CallFaults:
    """Delay RequestVote replies by up to a few election timeouts."""
    return CallFaults(response_delay=0.0 if leads or rng.random() < 0.3 else rng.uniform(0.1, 1.6))


def late_appends(rng: Random, leads: bool) -> CallFaults:
    """Delay replies to a leader, which may be leading a later term when they arrive."""
    return CallFaults(response_delay=rng.uniform(0.1, 2.0) if leads and rng.random() < 0.5 else 0.0)


def old_requests(rng: Random, leads: bool) -> CallFaults:
    """Delay requests, so that newer ones from the same server or another leader overtake them."""
    return CallFaults(arrivals=(rng.uniform(0.05, 1.5) if rng.random() < 0.25 else 0.0,))


def duplicate_requests(rng: Random, leads: bool) -> CallFaults:
    """Deliver some requests twice."""
    again = rng.uniform(0.0, 1.5)
    return CallFaults(arrivals=(0.0, again) if rng.random() < 0.5 else (0.0,))


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultPlan:
    """The faults to inject into a cluster, and for how long."""

    seconds: float = 25.0
    pause: tuple[float, float] = (0.2, 1.2)
    """The range of seconds between two changes of the partition."""
    crash: float = 0.2
    """The probability that a change also crashes a server."""
    leaders: float = 0.6
    """The probability that the latest leader is put in the minority partition."""
    commands: float = 0.1
    """The probability that a leader is given a command each time it is polled."""
    call_faults: FaultChooser | None = None


class LeaderChecker:
    """Checker that no two servers ever claim to be leader of the same term."""

    def __init__(self, cluster: RaftCluster) -> None:
        self._cluster = cluster
        self._leaders: dict[int, int] = {}

    def look(self) -> list[int]:
        """Return the servers that currently claim to be leader, in any term.

        Raises:
            LabFailure: A term has two leaders.
        """
        leading = []
        for i, server in enumerate(self._cluster.servers):
            if server is None:
                continue
            term, leads = server.get_state()
            if leads:
                leading.append(i)
                first = self._leaders.setdefault(term, i)
                if first != i:
                    one, other = sorted((first, i))
                    raise LabFailure(f"servers {one} and {other} both lead term {term}")
        return leading


async def run_with_faults(cluster: RaftCluster, plan: FaultPlan) -> None:
    """Inject faults while checking the leaders, then heal the cluster and require agreement.

    Raises:
        LabFailure: An invariant was violated, or the servers do not agree after healing.
    """
    rng, loop, watch = cluster.rng, asyncio.get_running_loop(), LeaderChecker(cluster)
    call_faults = plan.call_faults
    if call_faults is not None:
        cluster.set_call_faults(lambda _, leads: call_faults(rng, leads))
    command = 0
    until = loop.time() + plan.seconds
    change_at = 0.0
    while loop.time() < until:
        for i in watch.look():
            if rng.random() < plan.commands:
                command += 1
                cluster.server(i).start(command)
        if loop.time() >= change_at:
            change_at = loop.time() + rng.uniform(*plan.pause)
            await _change(cluster, plan, watch.look())
        await asyncio.sleep(LOOK_SECONDS)
    await heal_and_check(cluster)
    watch.look()


async def _change(cluster: RaftCluster, plan: FaultPlan, leading: list[int]) -> None:
    """Possibly crash or restart a server, and partition off a random minority."""
    rng, count = cluster.rng, cluster.count
    fewer = (count - 1) // 2
    down = [i for i in range(count) if cluster.servers[i] is None]
    if down and (len(down) == fewer or rng.random() < 0.5):
        await cluster.start(down[0])
    elif rng.random() < plan.crash:
        cluster.crash(rng.randrange(count))
    side = rng.sample(range(count), rng.randint(0, fewer))
    if leading and side and leading[-1] not in side and rng.random() < plan.leaders:
        side[0] = leading[-1]
    cluster.partition(side)


async def heal_and_check(cluster: RaftCluster) -> None:
    """Restart and reconnect all servers, remove all delays, and require agreement on a command.

    Raises:
        LabFailure: The servers do not reach agreement.
    """
    cluster.set_call_faults(None)
    cluster.set_reliable(True)
    for i in range(cluster.count):
        if cluster.servers[i] is None:
            await cluster.start(i)
        cluster.connect(i)
    await asyncio.sleep(REST_SECONDS)
    for patience in reversed(range(TRIES_TO_AGREE)):
        try:
            await cluster.one("all is well", cluster.count, retry=True)
            return
        except LabFailure:  # backing up one entry at a time is slow but correct
            if patience == 0:
                raise


async def crashes_in_elections(cluster: RaftCluster) -> None:
    """Crash and immediately restart servers that have just received a RequestVote.

    A restarted server must remember its term and its vote. Requests are delayed, so that other
    candidates ask for its vote in the same term.
    """
    rng, loop, watch = cluster.rng, asyncio.get_running_loop(), LeaderChecker(cluster)
    back: dict[int, float] = {}

    def call_faults(source: int, leads: bool) -> CallFaults:
        if not leads and not back:
            victim = rng.choice([i for i in range(cluster.count) if i != source])
            back[victim] = loop.time() + rng.uniform(0.002, 0.03)
        return CallFaults(arrivals=(rng.choice([0.0, rng.uniform(0.02, 0.5)]),))

    until, cut_at = loop.time() + 25.0, 0.0
    cluster.set_call_faults(call_faults)
    while loop.time() < until:
        leading = watch.look()
        for victim in [one for one, at in back.items() if at <= loop.time()]:
            del back[victim]
            cluster.crash(victim)
            await cluster.start(victim)
            cluster.connect(victim)
        if leading and loop.time() >= cut_at:
            cut_at = loop.time() + rng.uniform(0.2, 0.6)
            cluster.partition([] if rng.random() < 0.3 else leading[-1:])
        await asyncio.sleep(LOOK_SECONDS / 5)
    await heal_and_check(cluster)
    watch.look()


async def late_acknowledgement(cluster: RaftCluster) -> None:
    """Delay a follower's successful AppendEntries reply until a later term.

    In the meantime, another leader overwrites the entries and the first leader is elected again. It
    must ignore the reply, which belongs to an old term.

    Raises:
        LabFailure: The leader commits an entry that only two of five servers have.
    """
    loop = asyncio.get_running_loop()
    first = await cluster.check_one_leader()
    await cluster.one("begin", cluster.count, retry=True)
    second, *others = [i for i in range(cluster.count) if i != first]
    began = loop.time()
    cluster.set_call_faults(
        lambda source, leads: CallFaults(
            response_delay=HELD_SECONDS if source == first and leads else 0.0
        )
    )
    cluster.partition([first, second])
    for number in range(6):
        cluster.server(first).start(f"replaced {number}")
    await asyncio.sleep(0.5)
    cluster.set_call_faults(None)
    await cluster.one("kept", len(others), retry=True)
    cluster.partition([])
    await cluster.one("everybody has it", cluster.count, retry=True)

    await lead(cluster, first)
    cluster.partition([first, others[0]])
    placed = [cluster.server(first).start(f"of two {number}") for number in range(4)]
    if all(one.is_leader for one in placed):
        await asyncio.sleep(max(began + HELD_SECONDS + 2.0 - loop.time(), 0.0))
        if cluster.n_committed(placed[0].at)[0]:
            raise LabFailure(
                f"committed without a majority: only servers {first} and {others[0]} have "
                f"index {placed[0].at}; server {second} acknowledged a different entry at that "
                "index"
            )
    await heal_and_check(cluster)


async def lead(cluster: RaftCluster, chosen: int) -> None:
    """Make a server with an up-to-date log the leader, by isolating other leaders until it wins.

    Raises:
        LabFailure: The server is never elected.
    """
    for _ in range(TRIES_MAX):
        leader = await cluster.check_one_leader()
        if leader == chosen:
            return
        cluster.partition([leader])
        await asyncio.sleep(1.5)
        cluster.partition([])
    raise LabFailure(f"server {chosen} was eligible but was not elected in {TRIES_MAX} attempts")


async def stale_candidate(cluster: RaftCluster) -> None:
    """Let a server with a stale log flood the others with duplicated RequestVote RPCs.

    It can never win, and the other servers must not let it delay their own election.

    Raises:
        LabFailure: The other servers fail to elect a leader in time.
    """
    for round_ in range(3):
        leader = await cluster.check_one_leader()
        stale = (leader + 1) % cluster.count
        cluster.partition([stale])
        for number in range(3):
            await cluster.one(f"{round_}.{number}", cluster.count - 1, retry=True)
        again = CallFaults(arrivals=tuple(0.12 * copy for copy in range(8)))
        cluster.set_call_faults(
            lambda source, leads, stale=stale, again=again: (  # type: ignore[misc]
                again if source == stale and not leads else CallFaults()
            )
        )
        cluster.partition([await cluster.check_one_leader()])
        try:
            await cluster.one(f"{round_} goes on", cluster.count - 1, retry=True)
        except LabFailure as failure:
            raise LabFailure(
                f"no new leader for 10 s: server {stale} cannot win an election, but its "
                "RequestVote RPCs keep the others from starting one"
            ) from failure
        cluster.set_call_faults(None)
        cluster.partition([])
