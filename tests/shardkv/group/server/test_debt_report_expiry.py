"""Tests of whose compaction debt slows down writes, by how much, and for how long."""

import asyncio

import pytest

from labrpc.calls import BULK, NORMAL, Caller
from labrpc.sim.loop import run
from shardkv.common.limits import MIB
from shardkv.group.server.admission.write_pacing import (
    FOLLOWER_DEBT_MAX,
    ORDINARY_DEBT_MAX,
    PACING_SECONDS,
    PATIENCE_MS,
    REPORT_SECONDS,
    ROW_BYTES,
    WritePacer,
    stored_bytes,
)
from shardkv.protocol.commands import DeleteRange, Mutation, Op
from shardkv.protocol.kv import Get, Proposal
from shardkv.protocol.monitoring import DebtReport
from tests.support.raft_roles import ELECTED, INSTANT, TIMEOUT_MAX, hear_from, new_leader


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


@pytest.mark.parametrize(
    ("priority", "leads", "severe_ms", "expected"),
    [
        (NORMAL, 0, 0, ORDINARY_DEBT_MAX),
        (NORMAL, 1, 0, FOLLOWER_DEBT_MAX),
        (BULK, 0, 0, FOLLOWER_DEBT_MAX),
        (BULK, 0, PATIENCE_MS // 2, FOLLOWER_DEBT_MAX / 2),
        (BULK, 0, 2 * PATIENCE_MS, 0),
    ],
)
def test_the_debt_of_one_sick_follower_counts_only_up_to_a_limit(
    priority: int, leads: int, severe_ms: int, expected: float
) -> None:
    async def main() -> None:
        pacer = WritePacer()
        pacer.record_peer(DebtReport("n2", percent=99, severe_ms=severe_ms, leads=leads))
        assert pacer.debt(new_leader(), priority) == pytest.approx(expected)
        assert pacer.debt(None, priority) == 0, "the follower does not store this write"

    run(main())


def test_the_debt_of_the_healthiest_quorum_counts_in_full() -> None:
    async def main() -> None:
        pacer, leader = WritePacer(), new_leader()
        pacer.record_peer(DebtReport("n2", percent=99))
        pacer.record_peer(DebtReport("n3", percent=90))
        assert pacer.debt(leader, NORMAL) == pytest.approx(0.9)

        await asyncio.sleep(ELECTED + 2 * TIMEOUT_MAX)
        hear_from(leader, 2, now=asyncio.get_running_loop().time())
        pacer.record_peer(DebtReport("n2", percent=99))
        assert pacer.debt(leader, NORMAL) == pytest.approx(0.99), "n3 is not responding"

    run(main())


def test_the_reason_for_a_delay_is_reported_for_a_while() -> None:
    async def main() -> None:
        pacer, report = WritePacer(), DebtReport("n1", percent=99, cause="level0")
        assert not pacer.is_active
        pacer.record_own(report)
        assert pacer.is_active
        assert pacer.try_admit(1, Caller(), None)
        assert pacer.reason == DebtReport()

        assert not pacer.try_admit(MIB, Caller(), None)
        await asyncio.sleep(PACING_SECONDS - INSTANT)
        assert pacer.reason == report
        await asyncio.sleep(2 * INSTANT)
        assert pacer.reason == DebtReport()

    run(main())


def test_a_write_is_charged_for_its_bytes_and_rows_and_a_read_for_nothing() -> None:
    delete = DeleteRange(0, 1, 1, 0, b"", b"", None, keys_max=100)
    put = Mutation(Op.PUT, 0, 1, 1, 0, b"key")

    assert stored_bytes([Get(b"key"), Proposal(bytes(10), put)]) == 10 + ROW_BYTES
    assert stored_bytes([Proposal(bytes(10), delete)] * 2) == 2 * (10 + 100 * ROW_BYTES)
