"""Tests for locks in the blocking API, using threads and an embedded store."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

import shardkv
from shardkv import LockLost, LockTimeout
from shardkv.client.blocking import Transaction
from shardkv.recipes import self_deadlock


@pytest.fixture(scope="module")
def kv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path_factory.mktemp("locks") / "store", shards=8) as store:
        yield store


def take_away(kv: shardkv.Store, name: str) -> None:
    """Delete the lock's claims, as an operator might."""
    for row in kv.list(f"{{{name}}}/lock/"):
        with shardkv.outside():
            kv.delete(row.key)


@pytest.mark.long
def test_a_counter_under_a_lock_loses_nothing(kv: shardkv.Store) -> None:
    def count() -> None:
        for _ in range(5):
            with kv.lock("count") as held:
                held.put("count", str(int(kv.get("count") or 0) + 1))

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert kv.get("count") == b"20"


def test_held_lock_supports_every_write_operation(kv: shardkv.Store) -> None:
    with kv.lock("all", value="me") as held:
        assert kv.holder("all") == shardkv.Holder(b"me", held.token)
        assert held.sure
        held.check()
        assert held.put("all/a", "1", if_version=0)
        assert held.append("all/a", "2", ttl=60)
        assert held.add("all/n", -3) == -3
        held.delete("all/a")
        held.batch([shardkv.Put("all/b", "x"), shardkv.Put("all/c", "y")])
        held.txn([shardkv.Value("all/b", "x")], [shardkv.Delete("all/b")])
        with pytest.raises(shardkv.VersionMismatch):
            held.put("all/c", "z", if_version=0)
        with pytest.raises(LockTimeout, match="me"), kv.lock("all", wait=0):
            raise AssertionError("it is held")
    assert [row.key for row in kv.list("all/")] == [b"all/c", b"all/n"]
    assert kv.holder("all") is None


def test_lost_lock_raises_on_next_call_and_on_exit(kv: shardkv.Store) -> None:
    """`LockLost` is raised by the next call, and again when the block exits."""
    with pytest.raises(LockLost), kv.lock("lost") as held:
        take_away(kv, "lost")
        with pytest.raises(LockLost):
            held.put("lost/a", "1")
        assert held.lost.wait(5)
        assert not held.sure
        with pytest.raises(LockLost):
            held.check()
    assert kv.get("lost/a") is None


def test_transact_through_lock_is_fenced(kv: shardkv.Store) -> None:
    kv.put("transact/n", "1")
    with pytest.raises(LockLost), kv.lock("transact") as held:

        def count(t: Transaction) -> int:
            runs.append(1)
            total = int(t["transact/n"] or 0) + 1
            if len(runs) == 1:
                with shardkv.outside():
                    kv.put("transact/n", "5")  # another client writes first
            t["transact/n"] = str(total)
            return total

        runs: list[int] = []
        assert held.transact(count) == 6
        assert len(runs) == 2
        take_away(kv, "transact")
        with pytest.raises(LockLost):
            held.transact(count)
    assert kv.get("transact/n") == b"6"


LONG = b"x" * 100_000


@pytest.mark.parametrize("content", [b"short", LONG], ids=["short", "long"])
def test_file_writes_through_lock_are_fenced(kv: shardkv.Store, content: bytes) -> None:
    with pytest.raises(LockLost), kv.lock("files") as held:
        with held.files.open("files/a", "wb") as file:
            file.write(content)
        with pytest.raises(LockLost), held.files.open("files/a", "wb") as file:
            file.write(content + b"of somebody who slept")
            take_away(kv, "files")
        with pytest.raises(LockLost):
            held.files.delete("files/a")
        with held.files.open("files/a") as file:
            assert file.read() == content
    with kv.files.open("files/a") as file:
        assert file.read() == content


class Late(Exception):
    """The exception that an application's SIGALRM handler raises."""


@pytest.mark.parametrize("strike", [KeyboardInterrupt, Late])
def test_lock_is_released_if_signal_interrupts_acquisition(
    kv: shardkv.Store, strike: type[BaseException]
) -> None:
    """The caller has no handle with which to release the lock, and may keep running, as in a
    notebook."""
    asked = []

    def interrupted(*arguments: Any, **named: Any) -> Any:
        asked.append(kv._on_loop(*arguments, **named))
        if len(asked) == 1:
            raise strike
        return asked[-1]

    lock = kv.lock("ctrl-c")
    lock._on_loop = interrupted
    with pytest.raises(strike), lock:
        raise AssertionError("it was interrupted")
    assert kv.holder("ctrl-c") is None


@pytest.mark.parametrize("strike", [KeyboardInterrupt, Late])
def test_lock_and_lease_are_released_if_signal_interrupts_exit(
    kv: shardkv.Store, strike: type[BaseException]
) -> None:
    """A call that is interrupted before the event loop starts it has no effect, so the release must
    be repeated."""
    struck = []

    def interrupted(*arguments: Any, **named: Any) -> Any:
        if not struck:
            struck.append(True)
            raise strike
        return kv._on_loop(*arguments, **named)

    lock, lease = kv.lock("left"), kv.lease()
    with pytest.raises(strike), lock:
        lock._on_loop = interrupted
    assert kv.holder("left") is None
    struck.clear()
    with pytest.raises(strike), lease:
        lease.put("left/here", "1")
        lease._on_loop = interrupted
    assert kv.get("left/here") is None


def test_an_error_in_the_block_is_not_hidden(kv: shardkv.Store) -> None:
    with pytest.raises(ZeroDivisionError), kv.lock("error"):
        raise ZeroDivisionError
    with kv.lock("error", wait=0) as held:
        assert held.release()


def test_self_deadlock_fails_fast(kv: shardkv.Store) -> None:
    """A thread that requests a lock that it already holds would otherwise wait forever,
    silently."""
    with kv.lock("own") as held:
        with pytest.raises(LockTimeout, match="would wait forever"), kv.lock("own"):
            raise AssertionError("it is held")
        with kv.lock("owner"):
            pass  # a different lock
        held.release()
        with kv.lock("own"):
            pass  # the outer lock was released early
    with kv.lock("own"):
        pass


def test_lock_released_by_another_thread_is_not_a_self_deadlock(
    kv: shardkv.Store,
) -> None:
    """FastAPI runs the two halves of a dependency on arbitrary threads of a pool."""
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        for _ in range(3):
            first, second = kv.lock("pool"), kv.lock("pool")
            one.submit(first.__enter__).result(20)
            waits = one.submit(second.__enter__)
            other.submit(time.sleep, 0.05).result(20)
            assert not waits.done()
            other.submit(first.__exit__, None, None, None).result(20)
            waits.result(20)
            other.submit(second.__exit__, None, None, None).result(20)


def test_self_deadlock_in_generator_warns_then_fails(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Another thread might exit the block, so only a timeout can reveal the deadlock."""
    monkeypatch.setattr(self_deadlock, "WARN_SECONDS", 0.05)
    monkeypatch.setattr(self_deadlock, "REFUSE_SECONDS", 0.1)

    @contextmanager
    def locked() -> Iterator[None]:
        with kv.lock("generator"):
            yield

    with locked(), pytest.raises(LockTimeout, match="may wait forever"), locked():
        raise AssertionError("it is held")
    assert "may wait forever" in caplog.text
    with locked():
        pass  # the failed attempt left no claim


def test_the_lock_of_another_thread_is_waited_for(kv: shardkv.Store) -> None:
    def take() -> None:
        with kv.lock("handed") as held:
            held.put("handed", "on")

    with kv.lock("handed"):
        other = threading.Thread(target=take)
        with shardkv.outside():
            other.start()
        with kv.lock("beside"):
            assert kv.get("handed") is None
    other.join()
    assert kv.get("handed") == b"on"


def test_lock_used_outside_with_block_raises_helpful_error(kv: shardkv.Store) -> None:
    lock: Any = kv.lock("forgotten")
    with pytest.raises(AttributeError, match="`with kv"):
        lock.put("a", "b")
    assert not hasattr(lock, "token")


def test_fenced_batch_has_the_limits_of_a_transaction(kv: shardkv.Store) -> None:
    with kv.lock("limits") as held:
        assert held.batch([]) == []
        assert len(held.batch([shardkv.Put(f"limits/{at}", "1") for at in range(600)])) == 600
        held.batch([shardkv.Add("limits/0", 2)])
        with pytest.raises(shardkv.TransactionCount, match="not 32769"):
            held.batch([shardkv.Delete(f"limits/{at}") for at in range(32_768)])

    assert kv.get("limits/0") == b"3"
