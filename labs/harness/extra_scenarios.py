"""What the official tests of Raft do not try, as scenarios for the same tester.

The course's network loses messages and holds up answers; it never holds up a request, nor brings
one twice. Raft bears all of that: its "RPCs are idempotent" (Raft (extended), section 5.5), and an
answer is worth what it says in the term in which it was asked. A server that keeps state across an
`await`, or believes whatever comes, passes the official suite and fails here.

Time and chance come from the cluster, so that a seed repeats each of them.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from labrpc.sim.labnet import Fate
from labs.harness.edition import LabFailure
from labs.harness.raft_cluster import RaftCluster

LOOK_SECONDS: Final = 0.01
TRIES_TO_AGREE: Final = 6
"""Of 10 s each."""
HELD_SECONDS: Final = 40.0
TRIES_MAX: Final = 20
REST_SECONDS: Final = 3.0
"""After the last fault, before it is asked whether all is well: late messages still arrive."""

Fates = Callable[[Random, bool], Fate]
"""By chance, and by whether the caller leads."""


def late_votes(rng: Random, leads: bool) -> Fate:
    """Answers to whoever asks for votes are late by up to a few election time-outs."""
    return Fate(answer=0.0 if leads or rng.random() < 0.3 else rng.uniform(0.1, 1.6))


def late_appends(rng: Random, leads: bool) -> Fate:
    """Answers to a leader are late: it may lead again by then, in another term."""
    return Fate(answer=rng.uniform(0.1, 2.0) if leads and rng.random() < 0.5 else 0.0)


def old_requests(rng: Random, leads: bool) -> Fate:
    """Requests are late: newer ones of the same server, or of another leader, have overtaken."""
    return Fate(arrivals=(rng.uniform(0.05, 1.5) if rng.random() < 0.25 else 0.0,))


def duplicate_requests(rng: Random, leads: bool) -> Fate:
    """Requests come again."""
    again = rng.uniform(0.0, 1.5)
    return Fate(arrivals=(0.0, again) if rng.random() < 0.5 else (0.0,))


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultPlan:
    """What happens to a cluster, and for how long."""

    seconds: float = 25.0
    pause: tuple[float, float] = (0.2, 1.2)
    """Between two changes of who hears whom."""
    crash: float = 0.2
    """How often somebody crashes besides."""
    leaders: float = 0.6
    """How often the last leader is among those who are cut off."""
    commands: float = 0.1
    """How often a leader is given a command, when it is looked at."""
    fates: Fates | None = None


class LeaderChecker:
    """Sees whoever says that he leads: a term has one leader, for ever."""

    def __init__(self, cluster: RaftCluster) -> None:
        self._cluster = cluster
        self._leaders: dict[int, int] = {}

    def look(self) -> list[int]:
        """Returns who leads now, of whatever term.

        Raises:
            LabFailure: a term has two leaders.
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


async def run_with_faults(cluster: RaftCluster, trouble: FaultPlan) -> None:
    """Make trouble, watch, and then ask for agreement: what was not lost must go on.

    Raises:
        LabFailure: a rule was broken, or the servers do not agree once all is well again.
    """
    rng, loop, watch = cluster.rng, asyncio.get_running_loop(), LeaderChecker(cluster)
    fates = trouble.fates
    if fates is not None:
        cluster.set_fates(lambda _, leads: fates(rng, leads))
    command = 0
    until = loop.time() + trouble.seconds
    change_at = 0.0
    while loop.time() < until:
        for i in watch.look():
            if rng.random() < trouble.commands:
                command += 1
                cluster.server(i).start(command)
        if loop.time() >= change_at:
            change_at = loop.time() + rng.uniform(*trouble.pause)
            await _change(cluster, trouble, watch.look())
        await asyncio.sleep(LOOK_SECONDS)
    await heal_and_check(cluster)
    watch.look()


async def _change(cluster: RaftCluster, trouble: FaultPlan, leading: list[int]) -> None:
    """The weather changes: somebody crashes, or comes back, or a minority is cut off."""
    rng, count = cluster.rng, cluster.count
    fewer = (count - 1) // 2
    down = [i for i in range(count) if cluster.servers[i] is None]
    if down and (len(down) == fewer or rng.random() < 0.5):
        await cluster.start(down[0])
    elif rng.random() < trouble.crash:
        cluster.crash(rng.randrange(count))
    side = rng.sample(range(count), rng.randint(0, fewer))
    if leading and side and leading[-1] not in side and rng.random() < trouble.leaders:
        side[0] = leading[-1]
    cluster.partition(side)


async def heal_and_check(cluster: RaftCluster) -> None:
    """Everybody is there and hears everybody, without delay; then all agree on a command.

    Raises:
        LabFailure: they do not.
    """
    cluster.set_fates(None)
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
        except LabFailure:  # going back entry by entry takes its time, and is right
            if patience == 0:
                raise


async def crashes_in_elections(cluster: RaftCluster) -> None:
    """Whoever was just asked for a vote crashes, and is back at once: it must know whom it gave its
    vote, and in which term. Messages are late, so that others ask in the same term."""
    rng, loop, watch = cluster.rng, asyncio.get_running_loop(), LeaderChecker(cluster)
    back: dict[int, float] = {}

    def fates(source: int, leads: bool) -> Fate:
        if not leads and not back:
            victim = rng.choice([i for i in range(cluster.count) if i != source])
            back[victim] = loop.time() + rng.uniform(0.002, 0.03)
        return Fate(arrivals=(rng.choice([0.0, rng.uniform(0.02, 0.5)]),))

    until, cut_at = loop.time() + 25.0, 0.0
    cluster.set_fates(fates)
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
    """A follower says that it has some entries, and its answer is on its way for long. Meanwhile
    another leader has replaced them, and the first one leads again: what the answer says is of a
    term that is over.

    Raises:
        LabFailure: it commits what two of five have.
    """
    loop = asyncio.get_running_loop()
    first = await cluster.check_one_leader()
    await cluster.one("begin", cluster.count, retry=True)
    second, *others = [i for i in range(cluster.count) if i != first]
    began = loop.time()
    cluster.set_fates(
        lambda source, leads: Fate(answer=HELD_SECONDS if source == first and leads else 0.0)
    )
    cluster.partition([first, second])
    for number in range(6):
        cluster.server(first).start(f"replaced {number}")
    await asyncio.sleep(0.5)
    cluster.set_fates(None)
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
    """Let a server whose log is as good as any win an election: whoever else leads is cut off until
    somebody else does.

    Raises:
        LabFailure: it never wins.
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
    """A server that lacks entries can never win, and asks for votes again and again, each time in
    several copies. The others must not let it hold up their own election.

    Raises:
        LabFailure: nobody leads them for long.
    """
    for round_ in range(3):
        leader = await cluster.check_one_leader()
        stale = (leader + 1) % cluster.count
        cluster.partition([stale])
        for number in range(3):
            await cluster.one(f"{round_}.{number}", cluster.count - 1, retry=True)
        again = Fate(arrivals=tuple(0.12 * copy for copy in range(8)))
        cluster.set_fates(
            lambda source, leads, stale=stale, again=again: (  # type: ignore[misc]
                again if source == stale and not leads else Fate()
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
        cluster.set_fates(None)
        cluster.partition([])
