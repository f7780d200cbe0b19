"""Tests that every holder of a view survives its revocation, reports it, and can start over."""

import asyncio

import pytest

from labrpc.sim.disk import SimDiskSnapshot
from labrpc.transport import Address
from raft.errors import SnapshotDamaged, SnapshotRevoked
from raft.host.host import CompactionConfig
from raft.types import GroupId
from shardkv.cluster.backup.create import BackupCreator, BackupFailed
from shardkv.util.rate_limit import RateLimit
from simulator.memory_backups import MemorySink
from simulator.replica_comparison import run_verifier
from tests.support.healing_cluster import run_scenario, start_scrubbers, until

ONE = GroupId(1)
REASON = "the disk is nearly full"


class Revocations:
    """While `is_on`, every scan of a view fails after its first row."""

    def __init__(self):
        self.is_on = True
        self.count = 0
        self.error = SnapshotRevoked

    def scan(self, rows):
        for row in rows:
            yield row
            if self.is_on:
                self.count += 1
                raise self.error(REASON)


@pytest.fixture
def revocations(monkeypatch):
    found, scan = Revocations(), SimDiskSnapshot.range
    monkeypatch.setattr(
        SimDiskSnapshot, "range", lambda *args, **options: found.scan(scan(*args, **options))
    )
    return found


@pytest.mark.parametrize(
    ("error", "is_retried"), [(SnapshotRevoked, False), (SnapshotDamaged, True)]
)
def test_backup_fails_with_the_reason_and_can_be_repeated(revocations, error, is_retried):
    revocations.error = error

    async def scenario(cluster, clerk, admin):
        await clerk.put("key", "value")
        transport, sink = cluster.network.transport(Address("operator")), MemorySink()
        backup = BackupCreator(transport, admin, RateLimit(10**9), lambda _: None)

        with pytest.raises(BackupFailed, match=REASON) as failure:
            await backup.read_cut(sink, settle_seconds=0.3)

        assert ("no consistent cut within" in str(failure.value)) is is_retried
        assert not any(len(node.assembly.backups._streams) for node in cluster.nodes.values())
        revocations.is_on = False
        cut = await backup.read_cut(sink, settle_seconds=5.0)
        assert sink.keys(sink.settle(cut))[b"key"].value == b"value"

    run_scenario(scenario, "backup", nodes=3, groups=1, nshards=4)


def test_comparison_and_scrub_give_no_verdict(revocations):
    async def scenario(cluster, clerk, admin):
        scrubbers = start_scrubbers(cluster, round_seconds=4.0)

        found = await run_verifier(cluster, ONE)
        await asyncio.sleep(10)

        assert REASON in found.failure and not found.digests
        assert revocations.count > 3
        assert not any(one.compared or one.found for one in scrubbers)
        revocations.is_on = False
        await until(lambda: any(one.compared for one in scrubbers), 20, "the scrub continues")
        await asyncio.gather(*(one.close() for one in scrubbers))
        assert len((await run_verifier(cluster, ONE)).digests) == 3

    run_scenario(scenario, "verify", nodes=3, groups=1, nshards=4)


def test_snapshot_transfer_starts_over_while_the_leader_keeps_serving(revocations, caplog):
    async def scenario(cluster, clerk, admin):
        leader = cluster.leader(ONE)
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        follower.crash()
        for number in range(40):
            await clerk.put(f"{number}", "value")
        await asyncio.sleep(1)
        await follower.start()

        await until(lambda: revocations.count > 1, 20, "the transfer is repeated")

        await clerk.put("more", "value")
        assert REASON in caplog.text
        assert all(replica.stop_reason is None for _, replica in cluster.replicas())
        revocations.is_on = False
        await until(lambda: cluster.is_converged(ONE), 20, "the follower catches up")

    short_log = CompactionConfig(log_entries_max=8, keep_entries=2)
    run_scenario(scenario, "transfer", nodes=3, groups=1, nshards=4, compaction=short_log)
