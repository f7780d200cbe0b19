"""Mutation tests for the key/value suites: breaking any safeguard must fail one of their tests."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any

import pytest

from labrpc.sim.loop import SimulationError
from labs import kvsrv
from labs.harness.edition import TEST_SECONDS_MAX, Edition, LabFailure, run_lab
from labs.harness.kv_cluster import KvCluster
from labs.harness.kv_tests import (
    FaultOptions,
    check_puts,
    many_strings,
    many_versioned,
    spawn_putters,
    strings_one_partition,
)
from labs.harness.kvsrv_cluster import KvsrvCluster
from labs.harness.kvsrv_cluster import many_strings as many_on_one_server
from labs.kv import Err
from labs.server.compaction import NEVER
from raft.disk.overlay import LazyOverlay, Overlay
from raft.disk.state_snapshots import Capture
from raft.errors import RaftError
from raft.host.replica import Replica
from raft.host.rsm import ReplicatedStateMachine
from raft.host.sessions import SequenceCheck, SessionTable
from shardkv.errors import ShardKVError
from shardkv.group.statemachine import execution
from shardkv.group.statemachine.store_machine import StoreMachine
from simulator.linearizability import NotLinearizable

Patch = pytest.MonkeyPatch
Scenario = Callable[[KvCluster], Awaitable[None]]
MAXRAFTSTATE = 1000
SEEDS = 4
FAILURES = (
    LabFailure, NotLinearizable, SimulationError, TimeoutError, AssertionError, RaftError,
    ShardKVError,
)  # fmt: skip


def do_again_what_is_repeated(patch: Patch) -> None:
    patch.setattr(SessionTable, "check", lambda *_: SequenceCheck.FRESH)
    patch.setattr(SessionTable, "record", lambda *_: None)


def read_without_asking_anybody(patch: Patch) -> None:
    async def at_once(self: ReplicatedStateMachine) -> None:
        """Skip the read barrier, so that reads may be stale."""

    patch.setattr(ReplicatedStateMachine, "read", at_once)


def leave_sessions_out_of_snapshots(patch: Patch) -> None:
    chunks = Capture.chunks

    def without_sessions(self: Capture, bytes_max: int) -> Iterator[bytes]:
        inner = self._rows

        class Rows:
            def range(self, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
                rows = inner.range(lo, hi)
                return ((k, v) for k, v in rows if b"t\0\0\0\0\0\0\0" not in k[-9:])

            def close(self) -> None:
                inner.close()

        self._rows = Rows()  # type: ignore[assignment]
        return chunks(self, bytes_max)

    patch.setattr(Capture, "chunks", without_sessions)


def put_at_any_version(patch: Patch) -> None:
    write = execution.write

    def careless(self: StoreMachine, held: Any, *rest: Any) -> Any:
        op, key, value, _, *others = rest
        return write(self, held, op, key, value, None, *others)

    patch.setattr(execution, "write", careless)


def forget_what_the_entry_has_written(patch: Patch) -> None:
    patch.setattr(LazyOverlay, "get", lambda self, key: self._base.get(key))


def never_cut_a_log(patch: Patch) -> None:
    patch.setattr(Replica, "compact", lambda *_: None)


def answer_before_the_commit(patch: Patch) -> None:
    """Make a leader acknowledge uncommitted commands, by applying them to a copy of its rows."""
    submit = ReplicatedStateMachine.submit_frame

    def hasty(
        self: ReplicatedStateMachine, commands: Sequence[bytes]
    ) -> "asyncio.Future[list[object]]":
        replica: Any = self.replica
        if not commands or self._proposed:
            return submit(self, commands)
        rows = Overlay(replica.store.reader)
        outcomes = [self.machine.apply(replica.applied + 1, one, rows) for one in commands]
        submit(self, commands)
        done: asyncio.Future[list[object]] = asyncio.get_running_loop().create_future()
        done.set_result(outcomes)
        return done

    patch.setattr(ReplicatedStateMachine, "submit_frame", hasty)


ALL_AT_ONCE = FaultOptions(clients=5, crash=True, partitions=True)


@pytest.mark.long
@pytest.mark.parametrize(
    ("sabotage", "edition", "scenario", "maxraftstate"),
    [
        pytest.param(
            do_again_what_is_repeated, Edition.E2024,
            partial(many_strings, plan=FaultOptions(clients=5)), NEVER,
            id="repeated requests are done again",
        ),
        pytest.param(
            read_without_asking_anybody, Edition.E2024, strings_one_partition, NEVER,
            id="reads that ask nobody",
        ),
        pytest.param(
            leave_sessions_out_of_snapshots, Edition.E2024,
            partial(many_strings, plan=ALL_AT_ONCE), MAXRAFTSTATE,
            id="snapshots without sessions",
        ),
        pytest.param(
            put_at_any_version, Edition.E2025,
            partial(many_versioned, plan=FaultOptions(clients=5)), NEVER,
            id="puts that look at no version",
        ),
        pytest.param(
            forget_what_the_entry_has_written, Edition.E2025,
            partial(many_versioned, plan=FaultOptions(clients=5)), NEVER,
            id="commands of one entry do not see each other",
        ),
        pytest.param(
            never_cut_a_log, Edition.E2024,
            partial(many_strings, plan=FaultOptions(clients=5)), MAXRAFTSTATE,
            id="logs that grow for ever",
        ),
        pytest.param(
            answer_before_the_commit, Edition.E2024, strings_one_partition, NEVER,
            id="answers before the commit",
        ),
    ],
)  # fmt: skip
def test_a_broken_safeguard_is_caught(
    sabotage: Callable[[Patch], None],
    edition: Edition,
    scenario: Scenario,
    maxraftstate: int,
    monkeypatch: Patch,
) -> None:
    sabotage(monkeypatch)

    def run_seed(seed: str) -> None:
        async def main() -> None:
            cluster = KvCluster(
                5,
                seed=seed,
                edition=edition,
                reliable=False,
                maxraftstate=maxraftstate,
            )
            async with asyncio.timeout(TEST_SECONDS_MAX), cluster:
                await scenario(cluster)

        run_lab(main(), seed=seed, test="a mutant")

    assert is_caught(run_seed)


def is_caught(run_seed: Callable[[str], None]) -> bool:
    for seed in range(SEEDS):
        try:
            run_seed(f"teeth/{seed}")
        except FAILURES:
            return True
    return False


def take_no_answer_for_a_refusal(patch: Patch) -> None:
    ask = kvsrv.VersionedClerk._ask

    async def sure(self: kvsrv.VersionedClerk, method: str, body: bytes) -> tuple[bytes, bool]:
        answer, _ = await ask(self, method, body)
        return answer, False

    patch.setattr(kvsrv.VersionedClerk, "_ask", sure)


def take_maybe_for_done(patch: Patch) -> None:
    put = kvsrv.VersionedClerk.put

    async def sanguine(self: kvsrv.VersionedClerk, key: str, value: str, version: int) -> Err:
        err = await put(self, key, value, version)
        return Err.OK if err is Err.MAYBE else err

    patch.setattr(kvsrv.VersionedClerk, "put", sanguine)


async def puts_of_many(cluster: KvsrvCluster) -> None:
    """Run the workload of the concurrent put test on an unreliable network."""
    puts = await spawn_putters(cluster.versioned, cluster.delete, 10, ["k"], cluster.rng, 3.0)
    await check_puts(cluster.versioned(), "k", puts, reliable=False)


@pytest.mark.parametrize(
    ("sabotage", "edition", "scenario"),
    [
        pytest.param(
            do_again_what_is_repeated, Edition.E2024, partial(many_on_one_server, clients=5),
            id="repeated requests are done again",
        ),
        pytest.param(
            take_no_answer_for_a_refusal, Edition.E2025, puts_of_many, id="no doubt about a repeat",
        ),
        pytest.param(take_maybe_for_done, Edition.E2025, puts_of_many, id="maybe taken for done"),
    ],
)  # fmt: skip
def test_a_broken_server_or_clerk_is_caught(
    sabotage: Callable[[Patch], None],
    edition: Edition,
    scenario: Callable[[KvsrvCluster], Awaitable[None]],
    monkeypatch: Patch,
) -> None:
    sabotage(monkeypatch)

    def run_seed(seed: str) -> None:
        async def main() -> None:
            async with KvsrvCluster(seed=seed, edition=edition, reliable=False) as cluster:
                await scenario(cluster)

        run_lab(main(), seed=seed, test="a mutant")

    assert is_caught(run_seed)
