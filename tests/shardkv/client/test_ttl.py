"""Tests for TTLs through the blocking and asyncio APIs, on an embedded store.

Instead of sleeping, a test advances the wall clock while the store is closed.
"""

import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv import KEEP, Add, Append, Delete, Put, Version
from shardkv.embedded import single_node as embedded

DAY = 86_400.0


@pytest.fixture
def passing(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[float]]:
    """Yield a one-element list with the number of seconds by which the wall clock is ahead."""
    ahead = [0.0]
    now = time.time

    class Clock:
        time = staticmethod(lambda: now() + ahead[0])

    monkeypatch.setattr(embedded, "time", Clock)
    yield ahead


def test_latest_write_determines_ttl(tmp_path: Path, passing: list[float]) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        assert kv.put("session", "Ada", ttl=3600) == 1
        assert kv.add("visits", 5, ttl=2 * DAY) == 5
        assert kv.append("log", "a", ttl=DAY) == 1
        kv.batch([Put("{b}x", "1", ttl=DAY), Append("{b}y", "2"), Delete("{b}z")])
        kv.txn([Version("t", 0)], [Put("t", "1", ttl=DAY), Add("n", 1, ttl=2 * DAY)])
        kv.transact(lambda t: t.put("{b}t", "1", ttl=DAY))
        kv.append("log", "b", ttl=None)  # this removes the TTL
        left = kv.remaining("session")
        assert left is not None and 3590 < left <= 3600
        assert kv.remaining("log") is kv.remaining("no such key") is None

    passing[0] += 1.5 * DAY
    with shardkv.open(tmp_path / "store") as kv:
        assert {row.key for row in kv.list()} == {b"visits", b"log", b"{b}y", b"n"}
        assert kv.get("session") is None
        assert kv.put("session", "again", if_version=0) > 1
        left = kv.remaining("visits")
        assert left is not None and 0.49 * DAY < left < 0.51 * DAY


@pytest.mark.long
def test_ttl_elapses_while_store_is_closed(tmp_path: Path, passing: list[float]) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        kv.put("week", "x", ttl=7 * DAY)
    for day in range(1, 8):
        passing[0] += DAY
        with shardkv.open(tmp_path / "store") as kv:
            assert (kv.get("week") is None) == (day == 7), day
            kv.put("other", str(day), ttl=3600)


def test_wall_clock_set_back_expires_no_keys(tmp_path: Path, passing: list[float]) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        kv.put("k", "v", ttl=100)
    passing[0] -= 365 * DAY
    with shardkv.open(tmp_path / "store") as kv:
        left = kv.remaining("k")
        assert left is not None and 90 < left <= 100


def test_idempotent_write_with_ttl_is_applied_once(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        assert kv.put("k", "v", ttl=60, idempotency_key="first") == 1
        assert kv.put("k", "v", ttl=60, idempotency_key="first") == 1
        with pytest.raises(shardkv.IdempotencyKeyReused):
            kv.put("k", "v", ttl=61, idempotency_key="first")
        assert kv.append("k", "w", ttl=60, idempotency_key="second") == 2
        with pytest.raises(shardkv.NotOneShard):
            kv.batch([Put(f"k{at}", "", ttl=9) for at in range(20)], idempotency_key="third")
        assert kv.get("k1") is None


@pytest.mark.long
@pytest.mark.parametrize(
    "ttl", [0, 0.0009, -5, math.nan, math.inf, 3651 * DAY, "60", b"60", True, [60]]
)
def test_invalid_ttl_is_rejected_before_sending(tmp_path: Path, ttl: Any) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        for write in (
            lambda: kv.put("k", "v", ttl=ttl),
            lambda: kv.append("k", "v", ttl=ttl),
            lambda: kv.add("k", ttl=ttl),
            lambda: kv.batch([Put("a", "1"), Put("k", "v", ttl=ttl)]),
            lambda: kv.txn([], [Add("k", 1, ttl=ttl)]),
            lambda: kv.lease(ttl),
            lambda: kv.transact(lambda t: t.put("k", "v", ttl=ttl)),
        ):
            with pytest.raises(shardkv.InvalidArgument, match="ttl"):
                write()
        assert not list(kv.list())


def test_lease_deletes_keys_on_exit_and_reports_lost_keys(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        with kv.lease(ttl=20) as here:
            here.put("service/7", "10.0.0.7")
            here.put("service/8", "10.0.0.8")
            here.put("service/8", "10.0.0.88")
            here.delete("service/7")
            left = kv.remaining("service/8")
            assert left is not None and 15 < left <= 20
            assert not here.lost.is_set()
            kv.put("service/9", "of somebody else")
        assert [row.key for row in kv.list("service/")] == [b"service/9"]
        with pytest.raises(shardkv.Closed):
            here.put("service/7", "too late")
        for ttl in (4.9, DAY + 1):
            with pytest.raises(shardkv.InvalidArgument, match="lease"):
                kv.lease(ttl)


@pytest.mark.long
def test_lease_detects_overwritten_or_deleted_key(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv, kv.lease(ttl=5) as here:
        here.put("boss", "me")
        kv.put("boss", "you")

        assert here.lost.wait(10), "the next renewal detects the overwrite"
        here.lost.clear()
        here.put("boss", "me")
        kv.delete("boss")
        assert here.lost.wait(10), "every loss is reported"
    assert here.lost.is_set()


def test_write_with_keep_preserves_existing_ttl(tmp_path: Path, passing: list[float]) -> None:
    """This holds for every kind of write, so that a one-minute counter expires after one minute."""
    with shardkv.open(tmp_path / "store") as kv:
        for key in ("n", "log", "both", "t"):
            kv.put(key, "1", ttl=DAY)
        kv.put("stays", "1", ttl=DAY)
        kv.put("stays", "1")  # this removes the TTL, so there is none to keep
        assert kv.add("n", ttl=KEEP) == 2
        kv.append("log", "2", ttl=KEEP)
        kv.batch([Put("both", "2", ttl=KEEP), Append("{x}", "new", ttl=KEEP)])
        kv.txn([Version("t")], [Put("t", "2", ttl=2 * DAY), Add("t", ttl=KEEP)])
        kv.transact(lambda t: t.put("both", "3", ttl=KEEP))
        kv.add("stays", ttl=KEEP)

        assert kv.get_with_ttl("stays") == (b"2", 3, None)
        assert kv.get_with_ttl("{x}")[::2] == (b"new", None)
        assert kv.get_with_ttl("nobody") == (None, 0, None)
        for key, value, ttl in (
            ("n", b"2", 1),
            ("log", b"12", 1),
            ("both", b"3", 1),
            ("t", b"3", 2),
        ):
            ttl_row = kv.get_with_ttl(key)
            assert ttl_row.value == value
            assert (
                ttl_row.remaining is not None and (ttl - 0.1) * DAY < ttl_row.remaining <= ttl * DAY
            )

    passing[0] += 1.5 * DAY
    with shardkv.open(tmp_path / "store") as kv:
        assert {row.key for row in kv.list()} == {b"stays", b"{x}", b"t"}
        assert kv.add("n", ttl=KEEP) == 1
        assert kv.remaining("n") is None, "the key had expired, so there is no TTL to keep"


def test_millisecond_ttls_are_supported(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        kv.put("k", "v", ttl=0.05)
        assert kv.get_with_ttl("k").value in (b"v", None)
        time.sleep(0.06)
        assert kv.get_with_ttl("k") == (None, 0, None), "reading the TTL must reveal the expiry"
        kv.put("k", "v")
        assert kv.expire("k", 0.001)
        time.sleep(0.005)
        assert kv.remaining("k") is None and kv.get("k") is None
        for ttl in (0.0, 0.0004, -1.0):
            with pytest.raises(shardkv.InvalidArgument, match="must be 0"):
                kv.put("k", "v", ttl=ttl)
        with pytest.raises(shardkv.InvalidArgument, match="ttl"):
            kv.expire("k", KEEP)  # type: ignore[arg-type]
