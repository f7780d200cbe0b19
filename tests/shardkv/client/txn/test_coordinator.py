"""Tests for the client's side of cross-group transactions, against a model of the shards.

The model has no Raft and no session expiry. Messages are dropped, duplicated and delayed, shards
migrate, clients die at any step, and leaders resolve transactions at any time.

Each transaction transfers an amount between accounts and appends its name to a list for each
account. The total balance shows whether transactions were atomic, and the lists show their order
(`simulator/serializability.py`).
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

import pytest

from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.txn import coordinator
from shardkv.client.txn.coordinator import AllocatedId, Coordinator, Reply
from shardkv.client.txn.large import LockedRead
from shardkv.client.txn.transaction import split_by_shard
from shardkv.common.transactions import TxnResult
from shardkv.common.types import Answer, Code, SessionId
from shardkv.errors import CheckFailed, OutcomeUnknown, ShardKVError, Unavailable, possibly_applied
from shardkv.protocol.commands import (
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Op,
    Participant,
    Prepare,
    ResolveOutcome,
    TransactionId,
)
from simulator.serializability import Step as Done_
from simulator.serializability import find_anomaly
from tests.support.coordinator_steps import (
    AllocateId,
    Pause,
    PrepareAll,
    ReportResult,
    request_of,
    steps_of,
)

SHARDS = 4
ACCOUNTS = 6
OPENING = 100
OK = Answer(Code.OK)


def shard_of(key: bytes) -> ShardId:
    return ShardId(int(key[1:]) % SHARDS)


def keys_of(part: Participant) -> tuple[set[bytes], set[bytes]]:
    """Return the keys that a part checks and the keys that it writes."""
    return {each.key for each in part.checks}, {each.key for each in part.writes}


class Shard:
    """A shard's replicated state. It executes every request immediately, in whichever group it
    is."""

    def __init__(self, number: int) -> None:
        self.number = ShardId(number)
        self.group = GroupId(1 + number % 2)
        self.balances = {
            b"a%d" % account: OPENING for account in range(ACCOUNTS) if account % SHARDS == number
        }
        self.versions = dict.fromkeys(self.balances, 1)
        self.lists: dict[bytes, list[str]] = {key: [] for key in self.balances}
        self.answers: dict[object, Answer] = {}
        self.parts: dict[TransactionId, tuple[float, Participant]] = {}
        self.outcomes: dict[TransactionId, tuple[float, tuple[ShardId, ...]]] = {}

    def judge(self, part: Participant, own: TransactionId) -> Answer:
        checks, writes = keys_of(part)
        for other, (_, held) in self.parts.items():
            checked, written = keys_of(held)  # checks of the same key do not conflict
            if other != own and (writes & (checked | written) or checks & written):
                return Answer(Code.LOCK_CONFLICT)
        for at, check in enumerate(part.checks):
            if check.kind is CheckKind.VERSION:
                if check.operand not in (None, self.versions[check.key]):
                    return Answer(Code.CHECK_FAILED, (at, 1))
                continue
            assert isinstance(check.operand, int)
            if self.balances[check.key] < check.operand:
                return Answer(Code.CHECK_FAILED, (at, 1))
        return OK

    def is_locked(self, key: bytes) -> bool:
        """Return whether the key is write-locked, which blocks reads."""
        return any(key in [each.key for each in part.writes] for _, part in self.parts.values())

    def write(self, part: Participant) -> tuple[int, ...]:
        details: list[int] = []
        for write in part.writes:
            self.versions[write.key] += 1
            if isinstance(write, Addition):
                self.balances[write.key] += write.number
                details += [1, abs(self.balances[write.key]), int(self.balances[write.key] < 0)]
            else:
                self.lists[write.key].append(write.value.decode())
                details.append(1)
        return tuple(details)


class World:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.loop = asyncio.get_running_loop()
        self.shards = [Shard(number) for number in range(SHARDS)]
        self.calm = False
        self.saw: Counter[str] = Counter()
        self.steps: list[Done_] = []

    # Shard operations

    def prepare(self, command: Prepare, request: object) -> Answer:
        part, at = command.part, ("prepare", request)
        shard = self.shards[part.shard]
        if at not in shard.answers:
            shard.answers[at] = answer = shard.judge(part, command.id)
            if answer is OK:
                shard.parts[command.id] = (self.loop.time(), part)
                # A part's result is known as soon as its keys are locked.
                details: list[int] = []
                for write in part.writes:
                    details += [1, 0, 0] if isinstance(write, Addition) else [1]
                shard.answers[at] = Answer(Code.OK, tuple(details))
        return shard.answers[at]

    def commit(
        self, number: Commit, parts: Sequence[Participant], others: tuple[ShardId, ...]
    ) -> Answer:
        home = self.shards[number.id.home]
        if number.id in home.answers:
            return home.answers[number.id]
        for part in parts:
            if self.shards[part.shard].group != home.group:
                self.saw["elsewhere"] += 1
                return Answer(Code.SHARD_NOT_LOCAL, (part.shard,))
        for at, part in enumerate(parts):
            answer = self.shards[part.shard].judge(part, number.id)
            if answer is not OK:
                if answer.code is Code.CHECK_FAILED:
                    before = sum(len(each.checks) for each in parts[:at])
                    answer = Answer(answer.code, (before + answer.details[0], *answer.details[1:]))
                home.answers[number.id] = answer
                return answer
        for other in others:
            assert number.id in self.shards[other].parts, "X1: committed without a prepared part"
        details = [fact for part in parts for fact in self.shards[part.shard].write(part)]
        if others:
            home.outcomes[number.id] = (self.loop.time(), others)
        home.answers[number.id] = Answer(Code.OK, tuple(details))
        self.saw["over groups" if others else "one group"] += 1
        return home.answers[number.id]

    def settle(self, transaction: TransactionId) -> Answer:
        home = self.shards[transaction.home]
        if transaction not in home.answers:
            home.answers[transaction] = Answer(Code.ABORTED)
            self.saw["settled against"] += 1
        return Answer(Code.OK, (int(home.answers[transaction].code is Code.OK),))

    def finish(self, at: ShardId, transaction: TransactionId, done: bool) -> Answer:
        shard = self.shards[at]
        held = shard.parts.pop(transaction, None)
        truth = self.shards[transaction.home].answers.get(transaction)
        if held is not None:
            assert not done or (truth is not None and truth.code is Code.OK), (
                "X3: finished as committed, but it was not"
            )
            assert done or truth is None or truth.code is not Code.OK, (
                "X3: finished as aborted, but it was committed"
            )
            if done:
                shard.write(held[1])
        return OK

    def forget(self, transaction: TransactionId) -> Answer:
        for shard in self.shards:
            held = shard.parts.get(transaction)
            assert held is None or not held[1].writes, "X5: forgotten before its last part finished"
        self.shards[transaction.home].outcomes.pop(transaction, None)
        return OK

    # The network

    async def ask(self, act: Callable[[], Answer], seconds: float) -> Answer | None:
        """Retry a request until a reply arrives. Return None if the time runs out."""
        until = self.loop.time() + seconds
        answer: asyncio.Future[Answer] = self.loop.create_future()

        def arrive() -> None:
            said = act()
            if self.rng.random() > self.losses:
                self.loop.call_later(self.late(), lambda: answer.done() or answer.set_result(said))

        while not answer.done() and self.loop.time() < until:
            for _ in range(self.rng.choice((1, 1, 1, 2))):
                if self.rng.random() > self.losses:
                    self.loop.call_later(self.late(), arrive)
            await asyncio.wait((answer,), timeout=min(0.05, until - self.loop.time()))
        return answer.result() if answer.done() else None

    @property
    def losses(self) -> float:
        return 0.0 if self.calm else 0.15

    def late(self) -> float:
        slow = not self.calm and self.rng.random() < 0.1
        return self.rng.uniform(0, 0.5 if slow else 0.004)

    # Other actors

    async def lead(self) -> None:
        """Resolve leftover parts and commit records, as leaders do."""
        while True:
            await asyncio.sleep(0.02)
            patience = 0.2 if self.rng.random() < 0.9 else 0.0  # a clock may be wrong
            for shard in self.shards:
                for transaction, (since, _) in list(shard.parts.items()):
                    if self.loop.time() - since > patience:
                        answer = self.settle(transaction)
                        self.finish(shard.number, transaction, answer.details == (1,))
                for transaction, (since, others) in list(shard.outcomes.items()):
                    if self.loop.time() - since > 5 * patience:
                        for other in others:
                            self.finish(other, transaction, True)
                        self.forget(transaction)

    async def look(self, client: "Client") -> None:
        """Take locking snapshots, each of which must show the same total balance."""
        keys = [b"a%d" % account for account in range(ACCOUNTS)]

        checks = [Check(CheckKind.VERSION, key, None) for key in keys]
        exist = split_by_shard(checks, (), shard_of)
        balances: dict[bytes, int] = {}

        async def read() -> None:
            for key in keys:
                shard = self.shards[shard_of(key)]
                while shard.is_locked(key):  # noqa: ASYNC110 - the real client polls too
                    await asyncio.sleep(0.001)
                balances[key] = shard.balances[key]
                await asyncio.sleep(self.late())

        while not self.calm:
            deadline = self.loop.time() + 5
            snapshot = LockedRead(
                exist,
                request_of(checks, ()),
                read,
                clock=self.loop.time,
                deadline=deadline,
                rng=self.rng,
            )
            if isinstance(await client.coordinate(snapshot), TxnResult):
                assert sum(balances.values()) == ACCOUNTS * OPENING
                self.saw["snapshot"] += 1
            await asyncio.sleep(self.rng.uniform(0, 0.1))

    async def move(self) -> None:
        while not self.calm:
            await asyncio.sleep(self.rng.uniform(0, 0.05))
            self.rng.choice(self.shards).group = GroupId(self.rng.randint(1, 2))


class Client:
    """Runs coordinators against the model."""

    def __init__(self, world: World, name: int) -> None:
        self.world, self.session, self.seq = world, SessionId(name), 0
        self.tasks: list[asyncio.Task[Any]] = []

    async def transfer(self, name: str) -> None:
        world, rng = self.world, self.world.rng
        accounts = [b"a%d" % at for at in rng.sample(range(ACCOUNTS), rng.choice((2, 2, 3)))]
        source, *targets = accounts
        amount = rng.randint(1, 30) * len(targets)
        checks = [Check(CheckKind.AT_LEAST, source, amount)]
        writes: list[BatchWrite | Addition] = [Addition(source, -amount)]
        writes += [Addition(target, amount // len(targets)) for target in targets]
        writes += [BatchWrite(Op.APPEND, key, name.encode()) for key in accounts]
        began = world.loop.time()
        steps = Coordinator(
            split_by_shard(checks, writes, shard_of),
            request_of(checks, writes),
            clock=world.loop.time,
            deadline=began + rng.choice((0.1, 1.0, 5.0)),
            rng=rng,
        )
        outcome = await self.coordinate(steps)
        if isinstance(outcome, TxnResult):
            world.steps.append(Done_(name, began, world.loop.time(), tuple(accounts)))
        elif isinstance(outcome, OutcomeUnknown):
            world.steps.append(Done_(name, began, appended=tuple(accounts)))
        else:
            assert isinstance(outcome, CheckFailed | Unavailable), outcome
        world.saw[type(outcome).__name__] += 1

    async def coordinate(self, coordinator: Coordinator) -> TxnResult | ShardKVError:
        """Return the outcome, or `OutcomeUnknown` if the protocol continues past the deadline."""
        task = self.world.loop.create_task(coordinator.run(self))
        self.tasks.append(task)
        await asyncio.wait([task], timeout=coordinator.deadline + 0.01 - self.world.loop.time())
        return task.result() if task.done() else OutcomeUnknown("request timed out")

    # The methods of `Driver`

    def locate(self, shards: Sequence[ShardId]) -> dict[ShardId, GroupId]:
        return {shard: self.world.shards[shard].group for shard in shards}

    async def allocate_id(self, home: ShardId, seconds: float) -> AllocatedId:
        self.seq += 1
        return AllocatedId(TransactionId(home, self.session, self.seq), 1)

    def release_id(self) -> None:
        """The model has no sessions."""

    async def prepare(self, commands: Sequence[Prepare], seconds: float) -> list[Reply]:
        world = self.world
        asks = [world.ask(partial(world.prepare, each, object()), seconds) for each in commands]
        return [said or Unavailable("nobody answered") for said in await asyncio.gather(*asks)]

    def keep_alive(self, commands: Sequence[Prepare], seconds: float) -> None:
        """The model's leaders resolve transactions at any time."""

    async def ask_home(
        self, command: Commit | ResolveOutcome, seconds: float, linger: float
    ) -> Reply:
        world = self.world
        if isinstance(command, Commit):
            act = partial(world.commit, command, command.parts, command.participants)
        else:
            act = partial(world.settle, TransactionId(*command[:3]))
        return await world.ask(act, seconds + linger) or OutcomeUnknown("nobody answered")

    async def finish(
        self, transaction: TransactionId, shards: Sequence[ShardId], committed: bool
    ) -> bool:
        finishes = [partial(self.world.finish, at, transaction, committed) for at in shards]
        return all([await self.world.ask(each, 10.0) for each in finishes])

    def forget(self, transaction: TransactionId) -> None:
        self.spawn(self.world.ask(partial(self.world.forget, transaction), 1.0))

    def spawn(self, work: Any) -> None:
        self.tasks.append(self.world.loop.create_task(work))

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def live(self, transfers: int) -> None:
        for at in range(transfers):
            await self.transfer(f"{self.session}.{at};")

    def die(self) -> None:
        for task in self.tasks:
            task.cancel()


async def run_seed(seed: int) -> Counter[str]:
    world = World(seed)
    rng = world.rng
    looker = Client(world, 99)
    watch = asyncio.create_task(world.look(looker))
    others = [asyncio.create_task(world.lead()), asyncio.create_task(world.move())]
    clients = [Client(world, 1 + name) for name in range(rng.randint(2, 5))]
    client_tasks = [asyncio.create_task(client.live(12)) for client in clients]
    for client, client_task in zip(clients, client_tasks, strict=True):
        if rng.random() < 0.3:
            await asyncio.sleep(rng.uniform(0, 0.3))
            client_task.cancel()
            client.die()
            world.saw["died"] += 1
    await asyncio.gather(*client_tasks, return_exceptions=True)
    world.calm = True
    await watch
    await asyncio.sleep(3 * coordinator.LINGER_SECONDS)

    for task in others:
        task.cancel()
    assert [shard.parts or shard.outcomes for shard in world.shards] == [{}] * SHARDS, "X5"
    balances = [balance for shard in world.shards for balance in shard.balances.values()]
    assert sum(balances) == ACCOUNTS * OPENING
    lists = {key: names for shard in world.shards for key, names in shard.lists.items()}
    known = {step.name for step in world.steps}
    listed = {name for names in lists.values() for name in names}
    # A client that crashed never learned its transaction's outcome.
    world.steps += [
        Done_(name, 0.0, appended=tuple(key for key, names in lists.items() if name in names))
        for name in sorted(listed - known)
        if any(client_task.cancelled() for client_task in client_tasks)
    ]
    assert find_anomaly(world.steps, lists) == ""
    return world.saw


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(at, at + 15) for at in range(0, 600, 15)])
def test_transactions_are_atomic_under_message_loss_and_crashes(seeds: range) -> None:
    saw: Counter[str] = Counter()
    for seed in seeds:
        try:
            saw += run(run_seed(seed))
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise

    reached = {
        "snapshot",
        "over groups",
        "one group",
        "settled against",
        "died",
        "TxnResult",
        "elsewhere",
    }
    assert reached | {"CheckFailed", "OutcomeUnknown", "Unavailable"} <= set(saw)


def test_prepare_timeout_before_commit_fails_definitely() -> None:
    """The error must not repeat the prepare's "may have been applied" next to "nothing was
    done"."""
    now = 0.0
    writes = [BatchWrite(Op.PUT, b"a0", b"x"), BatchWrite(Op.PUT, b"a1", b"x")]
    asking = steps_of(
        Coordinator(
            split_by_shard((), writes, shard_of),
            request_of((), writes),
            clock=lambda: now,
            deadline=1.0,
            rng=Random(1),
        ),
        lambda shard: GroupId(1 + shard),
    )
    reply: Any = None
    while not isinstance(step := asking.send(reply), ReportResult):
        reply = None
        match step:
            case AllocateId(home):
                reply = AllocatedId(TransactionId(home, SessionId(1), 1), 1)
            case PrepareAll():
                reply = [possibly_applied("request timed out (n2)")]
                now = 2.0

    assert isinstance(step.outcome, Unavailable)
    assert str(step.outcome) == "request timed out (n2): nothing was done"


@pytest.mark.parametrize("order", [1, -1])
def test_failed_check_is_reported_despite_unresponsive_shard(order: int) -> None:
    checks = [Check(CheckKind.AT_LEAST, key, 1) for key in (b"a0", b"a1", b"a2")]
    asking = steps_of(
        Coordinator(
            split_by_shard(checks, (), shard_of),
            request_of(checks, ()),
            clock=lambda: 0.0,
            deadline=1.0,
            rng=Random(1),
        ),
        lambda shard: GroupId(1 + shard),
    )
    reply: Any = None
    while not isinstance(step := asking.send(reply), ReportResult | Pause):
        reply = None
        match step:
            case AllocateId(home):
                reply = AllocatedId(TransactionId(home, SessionId(1), 1), 1)
            case PrepareAll():
                reply = [Answer(Code.CHECK_FAILED, (0, 1)), Unavailable("no leader")][::order]

    assert isinstance(step, ReportResult) and isinstance(step.outcome, CheckFailed)
