"""Tests that the store recovers after an overload ends (L10).

With slow disks, many clients and short timeouts, a group can fill its log with requests that their
callers have abandoned, so that the remaining clients' writes never complete. To prevent this,
groups shed load and clients stop requesting sessions that no write needs.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from labrpc.admission.limit import ConcurrencyLimit
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.core.config import RaftConfig
from shardkv.client.engine.operation import ShardSessions
from shardkv.errors import OutcomeUnknown, Unavailable
from shardkv.group.server.group import GroupServer
from shardkv.protocol.kv import KV
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.history import History
from simulator.knobs import Knobs
from simulator.observer import InvariantBroken
from simulator.overload import Overload
from simulator.scenario import RunFailed, ScenarioConfig, play

pytestmark = pytest.mark.long

ONE_ENTRY_AT_A_TIME = ScenarioConfig(
    seconds=1.0,
    topology="T1",
    faults=("overload",),
    knobs=Knobs(
        raft=RaftConfig(
            heartbeat_seconds=0.1,
            election_seconds_min=0.4,
            election_seconds_max=2.0,
            append_bytes_max=1,
            inflight_messages_max=1,
        )
    ),
)
"""With slow disks, a group's throughput is limited by its sequential syncs."""


@pytest.fixture(autouse=True)
def _long_overload(monkeypatch: pytest.MonkeyPatch) -> None:
    """The spike is three times as long as usual. Some seeds then need over 30 s to recover."""
    monkeypatch.setattr("simulator.overload.BUSY_SECONDS", 15.0)
    monkeypatch.setattr("simulator.overload.RECOVERY_SECONDS", 45.0)


def test_store_recovers_after_overload() -> None:
    outcome, _ = play("overload", ONE_ENTRY_AT_A_TIME)

    assert outcome.probes["overload borne"] == 1


def test_overload_without_load_shedding_breaks_l10(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The backlog grows for as long as the overload lasts, so later requests all time out."""
    monkeypatch.setattr(ConcurrencyLimit, "_engage", lambda *_: None)

    with pytest.raises(RunFailed, match="L10") as failed:
        play("overload", ONE_ENTRY_AT_A_TIME)

    assert failed.value.invariant == "L10"


def test_store_unresponsive_before_overload_breaks_l10(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With a baseline of zero, any goodput would otherwise pass as 90% of it."""

    async def silent(server: GroupServer, frame: bytes, **_: bool) -> bytes:
        await asyncio.get_running_loop().create_future()
        raise AssertionError

    async def main() -> None:
        cluster = SimCluster(RngStreams("silent"), nodes=3, groups=1, nshards=4)
        await cluster.start()
        monkeypatch.setattr(GroupServer, "handle_frame", silent)
        overload = Overload(cluster, History(), Random(1), first_client=0, election_seconds=1.0)
        await overload.run(cluster.raft)

    with pytest.raises(InvariantBroken, match="L10: 0 responses"):
        run(main())


@pytest.mark.parametrize("is_fixed", [True, False], ids=["as it is", "as it was"])
def test_abandoned_requests_stop_opening_sessions(
    is_fixed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client must stop requesting a session once no write waits for it, because each late request
    opens another session."""
    if not is_fixed:
        monkeypatch.setattr(ShardSessions, "on_waiter_finished", lambda self: None)

    assert (run(count_abandoned_requests()) == 0) is is_fixed


async def count_abandoned_requests() -> int:
    """Count the requests that a group gets long after all of its clients have timed out."""
    cluster = SimCluster(RngStreams("crowd"), nodes=3, groups=1, nshards=4)
    await cluster.start()
    (gid,) = cluster.gids
    _, admin = cluster.client()
    await admin.join([cluster.joining(gid)])
    clerks = [clerk for clerk, _ in [cluster.client() for _ in range(8)]]
    await asyncio.gather(*[clerk.get(b"key") for clerk in clerks])
    for node in cluster.nodes.values():
        node.drive.sync_seconds = 6.0  # Longer than the timeout of any attempt.

    await asyncio.gather(*[impatient(clerk) for clerk in clerks])
    await asyncio.sleep(5.0)
    before = cluster.network.counts.calls_by_method[KV]
    await asyncio.sleep(10.0)
    for clerk in clerks:
        await clerk.close()
    return cluster.network.counts.calls_by_method[KV] - before


async def impatient(clerk: AsyncStore) -> None:
    for number in range(5):
        with suppress(Unavailable, OutcomeUnknown):
            await clerk.put(b"key %d" % number, b"value", timeout=0.4)
