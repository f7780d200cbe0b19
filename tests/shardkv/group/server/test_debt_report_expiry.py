"""Tests that a follower's compaction debt slows down writes only while the follower reports it."""

import asyncio

from labrpc.calls import NORMAL
from labrpc.sim.loop import run
from shardkv.group.server.write_pacing import REPORT_SECONDS, WritePacer
from shardkv.protocol.monitoring import DebtReport
from tests.support.raft_roles import INSTANT, new_leader


def test_the_debt_of_a_dead_follower_expires() -> None:
    async def main() -> None:
        pacer, leader = WritePacer(), new_leader()
        pacer.record_peer(DebtReport("n2", percent=50))

        await asyncio.sleep(REPORT_SECONDS - INSTANT)
        assert pacer.debt(leader, NORMAL) == 0.5
        assert pacer.is_active

        await asyncio.sleep(2 * INSTANT)
        assert pacer.debt(leader, NORMAL) == 0
        assert not pacer.is_active

    run(main())


def test_a_new_report_renews_only_the_debt_of_its_sender() -> None:
    async def main() -> None:
        pacer, leader = WritePacer(), new_leader()
        pacer.record_peer(DebtReport("n2", percent=25))
        pacer.record_peer(DebtReport("n3", percent=50))

        await asyncio.sleep(REPORT_SECONDS - INSTANT)
        pacer.record_peer(DebtReport("n2", percent=25))
        assert pacer.debt(leader, NORMAL) == 0.5

        await asyncio.sleep(2 * INSTANT)
        assert pacer.debt(leader, NORMAL) == 0.25
        assert pacer.is_active

    run(main())


def test_all_old_reports_expire_together_but_the_leaders_own_debt_remains() -> None:
    async def main() -> None:
        pacer, leader = WritePacer(), new_leader()
        pacer.record_own(DebtReport("n1", percent=25))
        pacer.record_peer(DebtReport("n2", percent=50))
        pacer.record_peer(DebtReport("n3", percent=50))

        await asyncio.sleep(REPORT_SECONDS + INSTANT)
        assert pacer.debt(leader, NORMAL) == 0.25
        assert pacer.is_active

    run(main())


def test_a_report_without_debt_ends_pacing_immediately() -> None:
    async def main() -> None:
        pacer = WritePacer()
        pacer.record_peer(DebtReport("n2", percent=50))
        assert pacer.is_active

        pacer.record_peer(DebtReport("n2", percent=0))
        assert not pacer.is_active

    run(main())
