"""Tests that a transaction's outcome is forgotten only after every participant has finished.

If the home shard (coordinator) forgot it earlier, a participant that is still prepared would abort
a committed transaction. Both clients and leaders must follow this rule. Each test runs a
transaction over three groups and fails chosen commands.
"""

import asyncio
from typing import Any

import pytest

from shardkv.client.engine.operation import ControlPending, Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.txn import transaction_runner
from shardkv.client.txn.transaction import FinishPending
from shardkv.client.txn.transaction_runner import FORGET_SECONDS, ControlOperations
from shardkv.common.transactions import Version
from shardkv.common.types import Answer, Code, Put
from shardkv.errors import CheckFailed, OutcomeUnknown, ShardKVError, Unavailable
from shardkv.group.server import abandoned_transactions
from shardkv.group.server.abandoned_transactions import (
    COMMIT_RECORD_SECONDS,
    PART_TIMEOUT_SECONDS,
    SCAN_SECONDS,
)
from shardkv.group.statemachine import transaction_table
from shardkv.protocol.commands import Commit, Finish, ForgetOutcomes, ResolveOutcome
from simulator import transaction_map
from tests.support.one_node import OneNode, in_virtual_time, one_node

HOME = 2
"""The home shard. Shards 0 and 1 are the participants, and shard `n` belongs to group `n + 1`."""
NO_REPLY = Unavailable("injected")
REFUSAL = Answer(Code.BAD_COMMAND)
FAILURES = pytest.mark.parametrize("failure", [NO_REPLY, REFUSAL], ids=["no reply", "refusal"])


class Commands:
    """Records the two-phase commit commands of clients and leaders, and injects failures."""

    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.client_finishes = True
        self.failures: dict[tuple[type, int], Answer | ShardKVError] = {}
        """The reply to inject instead of sending a command, by command type and shard."""

    def failure_of(self, pending: ControlPending) -> Answer | ShardKVError | None:
        if isinstance(pending, FinishPending) and not self.client_finishes:
            return NO_REPLY
        return self.failures.get((type(pending.command), pending.shard))

    def forgotten(self) -> list[int]:
        """Return the size of each `ForgetOutcomes`, omitting the client's empty probes."""
        return [
            len(each.ids) for each in self.sent if isinstance(each, ForgetOutcomes) and each.ids
        ]


@pytest.fixture
def commands(monkeypatch: pytest.MonkeyPatch) -> Commands:
    commands, start, run = Commands(), ControlOperations.start, Operations.run

    def intercept(self: ControlOperations, pending: Pending, seconds: float) -> None:
        failure = None
        if isinstance(pending, ControlPending):
            commands.sent.append(pending.command)
            failure = commands.failure_of(pending)
        if failure is None:
            start(self, pending, seconds)
        elif isinstance(failure, Answer):
            pending.future.set_result(failure)
        else:
            pending.future.set_exception(failure)

    async def intercept_leader(self: Operations, pending: Pending, seconds: object) -> Any:
        if isinstance(pending, ControlPending):
            commands.sent.append(pending.command)
            if isinstance(failure := commands.failure_of(pending), ShardKVError):
                raise failure
            if failure is not None:
                return failure
        return await run(self, pending, seconds)

    monkeypatch.setattr(ControlOperations, "start", intercept)
    monkeypatch.setattr(Operations, "run", intercept_leader)
    return commands


async def write(node: OneNode, number: int = 0, shards: tuple[int, ...] = (0, 1, HOME)) -> None:
    """Write key `number` of each shard in one transaction."""
    await node.kv.txn([], [Put(node.keys(shard, number + 1)[-1], "new") for shard in shards])


async def values(node: OneNode) -> list[bytes | None]:
    return [await node.kv.get(node.keys(shard, 1)[0]) for shard in range(3)]


def outcomes(node: OneNode) -> int:
    return sum(len(list(node.server(gid).machine.commit_records())) for gid in (1, 2, 3))


def prepared(node: OneNode) -> list[int]:
    return [shard for gid in (1, 2, 3) for shard, _, _ in node.server(gid).machine.prepared_parts()]


# The client


@in_virtual_time
async def test_the_client_forgets_each_outcome_once_in_batches(commands: Commands) -> None:
    async with one_node(1, 2, 3) as node:
        for _ in range(2):
            commands.sent.clear()
            await write(node, 0)
            await write(node, 1)
            await write(node, 2, shards=(0, 1))
            assert outcomes(node) == 3

            await asyncio.sleep(FORGET_SECONDS + 0.1)

            assert (outcomes(node), prepared(node)) == (0, [])
            assert commands.forgotten() == [2, 1]


@in_virtual_time
async def test_the_client_sends_a_full_batch_at_once(
    commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_runner, "FORGET_IDS", 2)
    async with one_node(1, 2, 3) as node:
        await write(node, 0)
        await write(node, 1)
        await asyncio.sleep(FORGET_SECONDS / 4)

        assert commands.forgotten() == [2]


@in_virtual_time
async def test_the_client_forgets_early_when_the_home_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (transaction_table, transaction_map):
        monkeypatch.setattr(module, "OUTCOMES_MAX", 1)
    async with one_node(1, 2, 3) as node:
        await write(node, 0)
        await asyncio.sleep(0.1)
        async with asyncio.timeout(FORGET_SECONDS / 2):
            await write(node, 1)

        await asyncio.sleep(FORGET_SECONDS / 8)

        assert outcomes(node) == 0


@FAILURES
@pytest.mark.parametrize("shard", [0, 1])
@in_virtual_time
async def test_the_outcome_stays_until_the_last_participant_has_finished(
    commands: Commands, shard: int, failure: Answer | ShardKVError
) -> None:
    """Neither the client nor the home's leader may forget it."""
    async with one_node(1, 2, 3) as node:
        commands.failures = {(Finish, shard): failure}
        await write(node)

        await asyncio.sleep(COMMIT_RECORD_SECONDS + 3 * SCAN_SECONDS)
        assert (outcomes(node), prepared(node)) == (1, [shard])

        commands.failures = {}
        await asyncio.sleep(2 * SCAN_SECONDS)
        assert (outcomes(node), prepared(node)) == (0, [])
        assert await values(node) == [b"new"] * 3


@FAILURES
@in_virtual_time
async def test_the_client_aborts_nothing_while_the_decision_is_unknown(
    commands: Commands, failure: Answer | ShardKVError
) -> None:
    async with one_node(1, 2, 3) as node:
        commands.failures = {(Commit, HOME): NO_REPLY, (ResolveOutcome, HOME): failure}

        with pytest.raises(OutcomeUnknown):
            await write(node)
        await asyncio.sleep(0.5)

        assert prepared(node) == [0, 1]


@in_virtual_time
async def test_an_aborted_transaction_sends_no_forget(commands: Commands) -> None:
    async with one_node(1, 2, 3) as node:
        with pytest.raises(CheckFailed):
            await node.kv.txn([Version(node.keys(HOME, 1)[0], 7)], [Put(node.keys(0, 1)[0], "new")])
        await asyncio.sleep(FORGET_SECONDS + 0.1)

        assert (prepared(node), commands.forgotten()) == ([], [])


# The leaders, after the client has stopped


@FAILURES
@in_virtual_time
async def test_the_home_commits_participants_that_cannot_reach_it_and_then_forgets(
    commands: Commands, failure: Answer | ShardKVError
) -> None:
    async with one_node(1, 2, 3) as node:
        commands.client_finishes = False
        commands.failures = {(ResolveOutcome, HOME): failure}
        await write(node)

        await asyncio.sleep(COMMIT_RECORD_SECONDS - SCAN_SECONDS)
        assert (outcomes(node), prepared(node)) == (1, [0, 1])

        await asyncio.sleep(4 * SCAN_SECONDS)
        assert (outcomes(node), prepared(node)) == (0, [])
        assert await values(node) == [b"new"] * 3


@in_virtual_time
async def test_participants_commit_if_the_home_has_committed(commands: Commands) -> None:
    async with one_node(1, 2, 3) as node:
        commands.client_finishes = False
        await write(node)

        await asyncio.sleep(PART_TIMEOUT_SECONDS - SCAN_SECONDS)
        assert prepared(node) == [0, 1]

        await asyncio.sleep(4 * SCAN_SECONDS)
        assert prepared(node) == []
        assert await values(node) == [b"new"] * 3


@pytest.mark.parametrize(
    "reply", [Answer(Code.OK, (0,)), Answer(Code.TRANSACTION_NOT_FOUND)], ids=["no", "gone"]
)
@in_virtual_time
async def test_participants_abort_if_the_home_has_no_outcome(
    commands: Commands, reply: Answer
) -> None:
    async with one_node(1, 2, 3) as node:
        commands.failures = {(Commit, HOME): NO_REPLY, (ResolveOutcome, HOME): NO_REPLY}
        with pytest.raises(OutcomeUnknown):
            await write(node)

        commands.failures = {(ResolveOutcome, HOME): reply}

        assert await values(node) == [None] * 3


@in_virtual_time
async def test_an_outcome_that_cannot_be_finished_does_not_starve_the_others(
    commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(abandoned_transactions, "CONCURRENCY_MAX", 1)
    async with one_node(1, 2, 3) as node:
        commands.client_finishes = False
        commands.failures = {(Finish, 0): NO_REPLY}
        await write(node, 0, shards=(0, HOME))
        await write(node, 1, shards=(1, HOME))

        await asyncio.sleep(COMMIT_RECORD_SECONDS + 4 * SCAN_SECONDS)

        assert [others for _, others in node.server(3).machine.commit_records()] == [(0,)]
