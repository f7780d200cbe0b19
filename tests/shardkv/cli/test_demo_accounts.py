"""Tests that the demo's bank workload runs on a real store and its checker detects lost money."""

import asyncio
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.cli.demo import (
    ACCOUNTS,
    OPENING,
    Accounts,
    DemoFailed,
    check_total,
    retry_until_answered,
)
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import OutcomeUnknown, Unavailable


def rows(*balances: int) -> list[Row]:
    rest = [OPENING] * (ACCOUNTS - len(balances))
    return [Row(b"%d" % balance, KeyVersion(1)) for balance in (*balances, *rest)]


def test_lost_money_or_a_negative_balance_is_detected() -> None:
    check_total(rows(OPENING - 5, OPENING + 5))

    with pytest.raises(DemoFailed, match=r"sum to 9995 \(expected 10000\)"):
        check_total(rows(OPENING - 5))
    with pytest.raises(DemoFailed, match="the lowest balance is -1"):
        check_total(rows(-1, 2 * OPENING + 1))


def test_transfers_and_snapshots_run_until_stopped(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as kv:
            stopping = False
            accounts = Accounts([kv], lambda: stopping)
            await accounts.open()
            tasks = [asyncio.ensure_future(one) for one in accounts.work()]
            await asyncio.sleep(1.0)
            stopping = True
            await asyncio.gather(*tasks)
            await accounts.check()
            assert accounts.transfers > 5

    asyncio.run(main())


@pytest.mark.parametrize(
    ("reads", "refusals", "calls"),
    [
        pytest.param(False, [Unavailable("late")], 2, id="nothing was done, so it is made again"),
        pytest.param(True, [OutcomeUnknown(""), Unavailable("")], 3, id="a read harms nothing"),
        pytest.param(False, [OutcomeUnknown("late")], 1, id="a write might be done twice"),
    ],
)
def test_calls_are_retried_only_when_safe(
    reads: bool, refusals: list[Exception], calls: int
) -> None:
    made, left = [0], list(refusals)

    async def call() -> str:
        made[0] += 1
        if left:
            raise left.pop(0)
        return "done"

    if calls > len(refusals):
        assert asyncio.run(retry_until_answered(call, reads=reads)) == "done"
    else:
        with pytest.raises(OutcomeUnknown):
            asyncio.run(retry_until_answered(call, reads=reads))
    assert made == [calls]
