"""Tests for using and stopping watches in the blocking API, on an embedded store."""

import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import shardkv


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path / "store", shards=8) as store:
        yield store


def test_watch_iterator_yields_each_changed_key(kv: shardkv.Store) -> None:
    kv.put("config/a", "0")
    changes = kv.watch("config/")
    kv.put("config/a", "1")
    kv.put("other", "1")
    kv.delete("config/a")
    kv.put("config/b", "2")

    observed: dict[bytes, bytes | None] = {}
    for change in changes:
        observed[change.key] = change.value
        if observed == {b"config/a": None, b"config/b": b"2"}:
            break
    assert change.version == kv.get_row(change.key).version


def test_watch_with_existing_yields_current_values_first(kv: shardkv.Store) -> None:
    version = kv.put("boss", "n1")

    with kv.watch(key="boss", existing=True) as changes:
        assert next(changes) == shardkv.Change(b"boss", b"n1", version)
    assert list(changes) == []


@pytest.mark.long
def test_watch_yields_more_keys_than_its_buffer_holds(kv: shardkv.Store) -> None:
    """The watch fetches more keys as the application consumes them."""
    kv.put_many({f"many/{number}": bytes(1_000) for number in range(6_000)})

    found = set()
    for change in kv.watch("many/", existing=True):
        found.add(change.key)
        if len(found) == 6_000:
            break


def test_ctrl_c_loses_no_change(kv: shardkv.Store) -> None:
    """Ctrl-C arrives while the application waits for the next change, and the application
    continues."""
    changes = kv.watch("a")
    main = threading.main_thread().ident
    assert main is not None
    observed: dict[bytes, bytes | None] = {}
    for number in range(10):
        timer = threading.Timer(0.02, signal.pthread_kill, (main, signal.SIGINT))
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            while True:
                change = next(changes)
                observed[change.key] = change.value
        timer.join()
        kv.put(f"a{number}", "x")

    while len(observed) < 10:
        change = next(changes)
        observed[change.key] = change.value


def test_a_store_that_is_closed_ends_the_loops_of_other_threads(tmp_path: Path) -> None:
    """The loops end without an error, because nothing would catch it in those threads."""
    ended: list[object] = []
    with shardkv.open(tmp_path / "closed", shards=8) as store:
        changes = store.watch("a")

        def listen() -> None:
            ended.append(list(changes))

        thread = threading.Thread(target=listen)
        thread.start()
        time.sleep(0.1)  # let the thread start waiting
    thread.join(10)

    assert ended == [[]]
    changes.close()
    with pytest.raises(shardkv.Closed):
        changes.next(timeout=1)
    with pytest.raises(shardkv.Closed):
        store.watch("a")


def test_watch_next_times_out_without_losing_changes(kv: shardkv.Store) -> None:
    """A call that times out must not consume a later change."""
    with kv.watch("next/") as changes:
        for number in range(3):
            assert changes.next(timeout=0) is None
            assert changes.next(timeout=0.01) is None
            for key in "ab":
                kv.put(f"next/{key}", str(number))
            observed = {
                change.key: change.value for change in (changes.next(5), changes.next(5)) if change
            }
            assert observed == {b"next/a": b"%d" % number, b"next/b": b"%d" % number}
