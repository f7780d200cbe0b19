"""Tests that TTLs count downtime and that versions rise, however a real store comes back."""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import shardkv
from shardkv.rescue.run import rescue
from tests.support.processes import processes_naming, run_program

HOUR = 3600.0


class WallClock:
    """Moves this process's wall clock, as a suspend does, without the monotonic clock."""

    def __init__(self, monkeypatch):
        real, self.ahead = time.time, 0.0
        monkeypatch.setattr(time, "time", lambda: real() + self.ahead)


@pytest.fixture
def clock(monkeypatch):
    return WallClock(monkeypatch)


def issue(kv):
    """Return the numbers that a conditional put, a plain put and a lock are given."""
    version = kv.put("page", "", if_version=kv.get_row("page").version)
    with kv.lock("printer") as held:
        return version, kv.put("other", ""), held.token


def copied(store: Path, new: Path) -> Path:
    return shutil.copytree(store, new)


def rescued(store: Path, new: Path) -> Path:
    rescue(store, new)
    return new


def restored(store: Path, new: Path) -> Path:
    backup = store.with_name("backup")
    if not backup.exists():
        with shardkv.open(store, shared=True):
            assert run_program("backup", str(backup), "--endpoints", str(store)).status == 0
        shardkv.wait_until_closed(store)
    assert run_program("restore", str(backup), "--data", str(new)).status == 0
    return new / "embedded"


@pytest.mark.long_except("copied")
@pytest.mark.parametrize("bring_back", [copied, rescued, restored])
def test_an_old_copy_has_no_expired_key_and_issues_no_old_number(bring_back, clock, tmp_path):
    store, old = tmp_path / "store", tmp_path / "old"
    with shardkv.open(store, shards=4) as kv:
        assert kv.put("code", "493817", ttl=60) == 1
        kv.put("session", "Ada", ttl=10 * HOUR)
        seen = issue(kv)
        shutil.copytree(store, old)
        seen = max(seen, issue(kv))

    for turn in (1, 2):
        new = bring_back(old, tmp_path / f"new {turn}")
        clock.ahead = turn * HOUR
        with shardkv.open(new) as kv:
            assert (kv.get("code"), list(kv.list("code"))) == (None, [])
            assert kv.remaining("session") == pytest.approx((10 - turn) * HOUR, abs=60)
            numbers = issue(kv)
        assert max(seen) < min(numbers) <= max(numbers) < 2**53
        seen = numbers


LOOKS = {
    "get": lambda kv: kv.get("code") is not None,
    "list": lambda kv: bool(list(kv.list("code"))),
    "count": lambda kv: bool(kv.count("code")),
    "snapshot": lambda kv: bool(kv.snapshot(prefix="code")),
    "append": lambda kv: bool(kv.append("code", "!")) and kv.get("code") != b"!",
    "transaction": lambda kv: kv.transact(lambda _: kv.get("code")) is not None,
}


@pytest.mark.parametrize("look", LOOKS)
def test_an_open_store_counts_a_suspend_at_once(look, clock, tmp_path):
    with shardkv.open(tmp_path / "store", shards=4) as kv, kv.lock("printer") as held:
        kv.put("code", "493817", ttl=60)
        assert LOOKS[look](kv)

        clock.ahead = HOUR

        assert not LOOKS[look](kv)
        kv.put("printed", "")
        assert not held.lost.is_set()


@pytest.mark.long
def test_more_keys_than_one_entry_deletes_are_gone_when_the_store_opens(clock, tmp_path):
    with shardkv.open(tmp_path / "store", shards=2) as kv:
        kv.put_many({f"code/{number}": "" for number in range(6000)}, ttl=HOUR)
    clock.ahead = 2 * HOUR

    with shardkv.open(tmp_path / "store") as kv:
        assert kv.count() == 0


def test_a_lock_of_a_process_that_died_runs_out_while_the_store_is_closed(clock, tmp_path):
    with shardkv.open(tmp_path / "store", shards=2) as kv:
        kv.put("{printer}/lock/ada", "", ttl=60)
    clock.ahead = HOUR

    with shardkv.open(tmp_path / "store") as kv:
        assert kv.get("{printer}/lock/ada") is None


def test_a_clock_that_is_set_back_expires_nothing(clock, tmp_path):
    with shardkv.open(tmp_path / "store", shards=2) as kv:
        kv.put("code", "493817", ttl=60)
        before = issue(kv)
    clock.ahead = -HOUR

    with shardkv.open(tmp_path / "store") as kv:
        assert 30 < kv.remaining("code") <= 60
        assert all(new > old for new, old in zip(issue(kv), before, strict=True))


PAUSED = """
import sys, shardkv
with shardkv.open(sys.argv[1], shared=sys.argv[2] == "shared") as kv:
    kv.put("code", "493817", ttl=1)
    assert kv.get("code") == kv.get("code") == b"493817"
    print(flush=True)
    sys.stdin.readline()
    print({kv.get("code") for _ in range(1000)})
"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["private", "shared"])
def test_a_store_counts_the_time_for_which_its_processes_were_stopped(kind, tmp_path):
    command = [sys.executable, "-c", PAUSED, str(tmp_path / "store"), kind]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        pids = {program.pid, *processes_naming(tmp_path / "store")}
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(3.5)  # Only real time passes for a stopped process.
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

        assert program.communicate(b"\n", timeout=30)[0] == b"{None}\n"
    shardkv.wait_until_closed(tmp_path / "store")
