"""Listings on the calling thread, in embedded stores and on real nodes."""

import inspect
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from random import Random
from threading import Event

import pytest

import shardkv
from labrpc.grpc.client import blocking_pool
from labrpc.grpc.client.blocking import BlockingConnection
from shardkv import Delete, Put
from shardkv.common.types import LOCKED
from shardkv.protocol.list_pages import ListReply, ShardPage, encode_list_reply
from shardkv.protocol.reads import ReadFailureReason, ReadRejection
from shardkv.store import blocking_lists
from shardkv.store.async_store import AsyncStore
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.certs import Authority, variables
from tests.support.processes import running, wait_for
from tests.support.proxied_cluster import run_with_partitions
from tests.support.thread_handoffs import hand_offs

pytestmark = pytest.mark.long


@pytest.fixture(params=["embedded", "cluster"])
def kv(request, tmp_path):
    if request.param == "embedded":
        store = shardkv.open(tmp_path / "store")
    else:
        store = shardkv.connect(request.getfixturevalue("cluster").endpoints)
    with store:
        yield store


def keys_of(kv, prefix, **options):
    return [row.key for row in kv.list(prefix, **options)]


def warm(kv, prefix):
    """List until the event loop is no longer needed."""
    listing = partial(keys_of, kv, prefix)
    wait_for(lambda: not hand_offs(listing), "a listing on the calling thread", pause=0.001)


@pytest.mark.parametrize("name", ["list", "list_page"])
def test_the_calls_keep_the_signatures_of_the_clerk(name):
    def parameters(owner):
        found = inspect.signature(getattr(owner, name)).parameters.values()
        return [(one.name, one.kind, one.default) for one in found]

    assert (
        parameters(blocking_lists.BlockingLists)
        == parameters(AsyncStore)
        == parameters(shardkv.Store)
    )


def test_listings_match_a_model(kv):
    rng = Random(1)

    def key(length):
        return b"model/" + b"".join(rng.choices([b"a", b"\0", b"\xff", b"{t}"], k=length))

    # The large values make the groups' first pages end at different keys.
    rows = {key(rng.randint(1, 4)): bytes(rng.choice([0, 9, 100_000])) for _ in range(200)}
    kv.put_many(rows)
    warm(kv, "model/aa")
    for _ in range(150):
        prefix, reverse, values = key(rng.randint(0, 2)), rng.random() < 0.5, rng.random() < 0.5
        start, end, after = (rng.choice([None, None, key(3)]) for _ in range(3))
        limit = rng.choice([None, 1, 7, 80])
        options = {"start": start, "end": end, "reverse": reverse, "values": values}
        expected = [
            (name, rows[name] if values else None)
            for name in sorted(rows, reverse=reverse)
            if name.startswith(prefix) and (start or b"") <= name < (end or b"n")
            if after is None or (name < after if reverse else name > after)
        ]

        listed = kv.list(prefix, after=after, limit=limit, **options)
        assert [(row.key, row.value) for row in listed] == expected[:limit]
        pages = [kv.list_page(prefix, after=after, limit=40, **options)]
        while pages[-1].token:
            pages.append(kv.list_page(prefix, token=pages[-1].token, limit=40, **options))
        assert [(row.key, row.value) for page in pages for row in page.rows] == expected
    kv.delete_prefix("model/")


def test_internal_rows_and_expired_keys_stay_hidden(kv):
    kv.put("{hidden}", "v")
    warm(kv, "{hidden")
    kv.put("{hidden}/expires", "v", ttl=1)
    wait_for(lambda: kv.get("{hidden}/expires") is None, "the expiry")
    assert keys_of(kv, "{hidden") == [b"{hidden}"]
    with kv.lock("hidden"):
        assert keys_of(kv, "{hidden") == [b"{hidden}"]
        assert keys_of(kv, "{hidden", reverse=True, limit=1) == [b"{hidden}"]


def test_the_chunks_of_files_stay_hidden_and_slow_no_other_prefix(kv, monkeypatch):
    with kv.files.open("listed file", "wb") as file:
        file.write(bytes(20_000))
    warm(kv, "none/")
    monkeypatch.setattr(blocking_lists, "PAUSE_SECONDS", 3600)
    for _ in range(30):
        assert keys_of(kv, b"\xff\xffs") == []
    warm(kv, "none/")


def list_with_reply(kv, prefix, reply):
    """List an empty prefix, while the calling thread receives `reply` to each request."""
    receive = BlockingConnection.receive_reply

    def replace(connection):
        receive(connection)
        return encode_list_reply(reply)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(blocking_lists, "PAUSE_SECONDS", 3600)
        patch.setattr(BlockingConnection, "receive_reply", replace)
        assert keys_of(kv, prefix) == []


@pytest.mark.parametrize("part", [LOCKED, ReadRejection(ReadFailureReason.REPLY_FULL)])
def test_a_locked_key_or_a_full_reply_pauses_only_its_prefix(cluster, part):
    with shardkv.connect(cluster.endpoints) as kv:
        warm(kv, "none/")
        list_with_reply(kv, "paused/", ListReply(parts=(ShardPage(1, False), part)))
        warm(kv, "none/")
        assert hand_offs(lambda: keys_of(kv, "paused/"))


def test_invalid_arguments_and_a_closed_store_raise_the_usual_errors(kv):
    warm(kv, "none/")
    for options in [{"limit": 0}, {"limit": True}, {"values": 1}, {"timeout": ""}, {"max_age": 1}]:
        with pytest.raises(shardkv.InvalidArgument):
            keys_of(kv, "none/", **options)
    rows = kv.list("none/")
    kv.close()
    with pytest.raises(shardkv.Closed):
        next(rows)


def test_groups_are_asked_in_parallel(cluster, monkeypatch):
    steps = []

    def record(method):
        def recording(*arguments):
            steps.append(method.__name__)
            return method(*arguments)

        monkeypatch.setattr(BlockingConnection, method.__name__, recording)

    record(BlockingConnection.send_request)
    record(BlockingConnection.receive_reply)
    with shardkv.connect(cluster.endpoints) as kv:
        warm(kv, "none/")
        assert steps[-4:] == ["send_request"] * 2 + ["receive_reply"] * 2


def test_an_interrupt_at_any_line_leaves_the_client_correct_and_fast(kv, monkeypatch):
    def is_interrupted_at(step):
        lines = count()

        def trace(frame, event, _):
            if event == "line" and next(lines) == step:
                raise KeyboardInterrupt
            return trace

        before = sys.gettrace()
        try:
            sys.settrace(trace)
            keys_of(kv, "interrupted/")
        except KeyboardInterrupt:
            return True
        finally:
            sys.settrace(before)
        return False

    monkeypatch.setattr(blocking_pool, "MISSES_PER_DIAL", 1)
    kv.put_many({"interrupted/a": "", "next/b": ""})
    for step in count():
        warm(kv, "interrupted/")
        if not is_interrupted_at(step):
            break
        assert keys_of(kv, "next/") == [b"next/b"]
    assert step > 50


def test_an_embedded_listing_never_sees_half_of_a_transaction(tmp_path):
    def rename():
        for step in range(300):
            kv.txn([], [Delete(f"k/{step}"), Put(f"k/{step + 1}", str(step)), *rewrite(step)])

    def rewrite(step):
        return [Put(f"k/fixed{n}", str(step)) for n in range(30)]

    with shardkv.open(tmp_path / "store") as kv, ThreadPoolExecutor(1) as threads:
        kv.txn([], [Put("k/0", "-1"), *rewrite(-1)])
        warm(kv, "k/")
        writer = threads.submit(rename)
        while not writer.done():
            values = [row.value for row in kv.list("k/", values=True)]
            assert values == values[:1] * 31
        writer.result()


class Counters:
    """Keys in every shard that one writer increments together, in cross-group transactions."""

    KEYS = tuple(b"app/%02d" % number for number in range(20))

    def __init__(self, kv, writer=None):
        self.kv, self.writer, self.stop = kv, writer or kv, Event()
        self.floor = self.listings = 0
        kv.put_many(dict.fromkeys(self.KEYS, "0"))

    def write(self):
        while not self.stop.wait(0.02):
            self.writer.txn([], [Put(key, str(self.floor + 1)) for key in self.KEYS])
            self.floor += 1

    def check(self):
        seen = 0
        while not self.stop.wait(0.001):
            floor = max(self.floor, seen)
            rows = list(self.kv.list("app/", values=True))
            values = [int(row.value) for row in rows]
            assert tuple(row.key for row in rows) == self.KEYS
            assert floor <= min(values) and max(values) <= self.floor + 1
            seen = max(values)
            self.listings += 1


def test_listings_are_complete_and_current_under_faults_with_tls_and_users(tmp_path, monkeypatch):
    monkeypatch.setattr(blocking_lists, "PAUSE_SECONDS", 0)
    files = Authority(tmp_path / "ca").sign("node", ["IP:127.0.0.1", "localhost"])
    tls = variables(files)
    with running(tmp_path / "cluster", groups=2, settings=tls) as cluster:
        protect(cluster, **tls)
        token = add_user(cluster, "app", "--write", "app/", **tls)
        kv = shardkv.connect(
            cluster.endpoints, timeout=60, tls=files, token=token.read_text().strip()
        )
        with kv, ThreadPoolExecutor(3) as threads:
            counters = Counters(kv)
            warm(kv, "app/")
            with pytest.raises(shardkv.PermissionDenied):
                keys_of(kv, "ap")
            loops = [threads.submit(f) for f in (counters.write, counters.check, counters.check)]

            def wait_for_progress():
                goal = counters.floor + 10
                wait_for(lambda: counters.floor >= goal or loops[0].done(), "ten transactions", 60)

            try:
                for shard, name in enumerate(cluster.nodes):
                    for gid in "21":
                        as_ops(cluster, "ctl", "move", str(shard), gid, "--timeout", "60", **tls)
                    for fault in (cluster.pause, cluster.resume, cluster.kill, cluster.restart):
                        fault(name)
                        wait_for_progress()
            finally:
                counters.stop.set()
            for loop in loops:
                loop.result()
            assert counters.listings > 100
            warm(kv, "app/")


@pytest.mark.timeout(300)
def test_listings_are_complete_and_current_during_partitions(tmp_path, monkeypatch):
    monkeypatch.setattr(blocking_lists, "PAUSE_SECONDS", 0)

    def scenario(cluster, partitions):
        # The writer has its own client, so that the readers do not learn of new leaders from it.
        connect = partial(shardkv.connect, cluster.endpoints, timeout=60)
        with connect() as kv, connect() as writer, ThreadPoolExecutor(3) as threads:
            counters = Counters(kv, writer)
            warm(kv, "app/")
            loops = [threads.submit(f) for f in (counters.write, counters.check, counters.check)]

            def has_reached(floor, listings):
                has_failed = any(loop.done() for loop in loops)
                return has_failed or (counters.floor >= floor and counters.listings >= listings)

            try:
                for _ in partitions:
                    goal = partial(has_reached, counters.floor + 10, counters.listings + 50)
                    wait_for(goal, "transactions and listings", 60)
            finally:
                counters.stop.set()
            for loop in loops:
                loop.result()
            warm(kv, "app/")

    run_with_partitions(tmp_path / "cluster", scenario)
