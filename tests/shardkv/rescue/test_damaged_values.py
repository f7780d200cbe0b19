"""Rescues of stores whose value files are damaged, with and without writes in the log."""

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import shardkv
from shardctrler.codec import encode_config
from shardctrler.types import GroupInfo, ShardConfig
from shardkv import aio
from shardkv.common.routing import SlotRouting
from shardkv.group.statemachine.epochs import CONFIG_SPAN
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Configure,
    Freeze,
    Mutation,
    Op,
    OpenSession,
    Participant,
    Prepare,
    RangeState,
    TransactionId,
)
from shardkv.protocol.files import CHUNK_BYTES
from shardkv.redis.gateway import Gateway, NoAuthStore
from shardkv.rescue.report import Reason
from shardkv.rescue.run import rescue
from tests.support.redis_cluster import Client
from tests.support.rescues import (
    OWN_FILE_BYTES,
    append_to_log,
    crash_image,
    files_with,
    fingerprints,
    flip_bit,
    flush,
    lost_in,
    put_batch,
    rows_in,
    rows_of,
    value_of,
    without,
)

LARGE = value_of("large", OWN_FILE_BYTES)


@pytest.mark.long
def test_a_rescue_keeps_versions_ttls_locks_and_writes_that_are_only_logged(tmp_path: Path) -> None:
    new = tmp_path / "new"
    with shardkv.open(tmp_path / "live", shards=4) as kv:
        kv.put_many({"flushed": "1", "deleted": "2", "range/1": "3"})
        kv.put("flushed ttl", "4", ttl=500)
        kv.compact()
        kv.append("flushed", "+")
        kv.delete("deleted")
        kv.delete_prefix("range/")
        kv.put("logged ttl", LARGE, ttl=900)
        kv.append("once", "5", idempotency_key="first")
        with kv.lock("job", ttl=300):
            holder, expected = kv.holder("job"), rows_in(kv)
            old = crash_image(tmp_path / "live", tmp_path / "old")
    before = fingerprints(old)

    report = rescue(old, new)

    assert report.is_complete and not report.warnings
    assert fingerprints(old) == before
    with shardkv.open(new, shards=4) as kv:
        assert rows_in(kv) == expected
        assert 400 < kv.remaining("flushed ttl") <= 500 < kv.remaining("logged ttl") <= 900
        assert kv.holder("job") == holder
        kv.append("once", "5", idempotency_key="first")
        assert kv.get("once") == b"5"


def truncate(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:100])


@pytest.mark.long
@pytest.mark.parametrize("damage", [Path.unlink, truncate])
def test_a_lost_file_takes_only_its_key_whose_version_does_not_go_back(
    damage: Callable[[Path], None], tmp_path: Path
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with shardkv.open(old, shards=1) as kv:
        kv.put("other", "kept")
        version = kv.put("large", LARGE)
        kv.compact()
        expected = rows_in(kv)
    damage(*files_with(old / "data/large", LARGE))

    report = rescue(old, new)

    assert not report.is_complete
    assert lost_in(new) == {"large": Reason.UNREADABLE}
    with shardkv.open(new) as kv:
        assert rows_in(kv) == without(expected, ["large"])
        assert kv.put("large", "again", if_version=0) > version


@pytest.mark.long
def test_a_damaged_batch_file_takes_only_the_values_that_fail_their_checksum(
    tmp_path: Path,
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with shardkv.open(old, shards=4) as kv:
        values = put_batch(kv, "k")
        expected = rows_in(kv)
    flip_bit(old / "data/large", values["k7"])
    for file in files_with(old / "data/large", values["k8"]):
        file.write_bytes(file.read_bytes()[:-10])  # the end of its catalog

    rescue(old, new)

    assert lost_in(new) == {"k7": Reason.UNREADABLE}
    assert rows_of(new) == without(expected, ["k7"])


@pytest.mark.long
def test_logged_writes_to_damaged_keys_are_applied_unless_they_need_the_lost_value(
    tmp_path: Path,
) -> None:
    new = tmp_path / "new"
    with shardkv.open(tmp_path / "live", shards=1) as kv:
        values = put_batch(kv, "k")
        kv.put("bystander", "old")
        kv.put("k0", "overwritten")
        kv.delete("k1")
        kv.put("exact", "after a delete")
        kv.append("k2", "suffix")
        kv.txn([shardkv.Value("k3", values["k3"])], [shardkv.Put("bystander", "new")])
        kv.put("inexact", "after a skipped write", ttl=500)
        expected = rows_in(kv)
        old = crash_image(tmp_path / "live", tmp_path / "old")
    for key in ("k0", "k1", "k2", "k3"):
        flip_bit(old / "data/large", values[key])

    rescue(old, new)

    lost = {"k2": Reason.UNREADABLE, "k3": Reason.UNREADABLE, "bystander": Reason.UNDECIDED_WRITE}
    assert lost_in(new) == lost
    with shardkv.open(new) as kv:
        found = rows_in(kv)
        value, version = found.pop("inexact")
        assert found == without(expected, [*lost, "inexact"])
        assert value == b"after a skipped write" and version > expected["inexact"][1]
        assert 400 < kv.remaining("inexact") <= 500
        assert kv.put("inexact", "next") > version


@pytest.mark.long
def test_logged_writes_are_applied_although_their_session_cannot_be_read(tmp_path: Path) -> None:
    old, new, session = tmp_path / "old", tmp_path / "new", 2
    with shardkv.open(old, shards=1) as kv:
        put_batch(kv, "k")
    # The results of this many unanswered puts are large enough for the batch file of their values.
    puts = [Mutation(Op.PUT, 0, session, seq, 1, b"%d" % seq, bytes(4000)) for seq in range(1, 61)]
    append_to_log(old, OpenSession(0), *puts)
    flush(old, trims_log=True)
    append_to_log(old, Mutation(Op.PUT, 0, session, 61, 61, b"logged", b"kept"))
    shutil.rmtree(old / "data/large")

    report = rescue(old, new)

    assert rows_of(new)["logged"][0] == b"kept"
    assert "may have been applied twice" in report.losses[0]


def write_randomly(kv: shardkv.Store, rng: Random, keys: list[str]) -> None:
    key, other = rng.sample(keys, 2)
    value, version = rng.randbytes(8), kv.get_row(key).version - rng.choice([0, 0, 1])
    writes = [
        lambda: kv.put(key, value),
        lambda: kv.put(key, value, ttl=900),
        lambda: kv.put(key, value, if_version=max(version, 0)),
        lambda: kv.append(key, value),
        lambda: kv.delete(key),
        lambda: kv.delete_prefix(key),
        lambda: kv.expire(key, 900),
        lambda: kv.txn([shardkv.Version(key, max(version, 0))], [shardkv.Put(other, value)]),
        lambda: kv.transact(lambda t: t.put(other, value * len(t.list(key, limit=2)))),
        lambda: kv.txn([shardkv.Range(key)], [shardkv.Put(other, value)]),
    ]
    with suppress(shardkv.VersionMismatch, shardkv.CheckFailed):
        rng.choice(writes)()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_after_random_logged_writes_every_key_is_current_or_listed(
    seed: int, tmp_path: Path
) -> None:
    new, rng = tmp_path / "new", Random(seed)
    with shardkv.open(tmp_path / "live", shards=4) as kv:
        values = put_batch(kv, "k")
        keys = list(values)[20:50]
        for _ in range(80):
            write_randomly(kv, rng, keys)
        expected = rows_in(kv)
        with_ttl = {key for key in keys if kv.remaining(key) is not None}
        old = crash_image(tmp_path / "live", tmp_path / "old")
    for key in rng.sample(keys, 6):
        flip_bit(old / "data/large", values[key])

    rescue(old, new)

    with shardkv.open(new) as kv:
        found = rows_in(kv)
        assert {key for key in found if kv.remaining(key) is not None} == with_ttl & found.keys()
    assert found.keys() == expected.keys() - lost_in(new).keys()
    for key, (value, version) in found.items():
        assert value == expected[key][0], key
        assert version == expected[key][1] or version > CONFIG_SPAN, key


@pytest.mark.long
@pytest.mark.parametrize("is_missing", [False, True], ids=["flipped", "missing"])
def test_a_lost_log_entry_is_reported_and_later_entries_are_applied(
    is_missing: bool, tmp_path: Path
) -> None:
    new = tmp_path / "new"
    with shardkv.open(tmp_path / "live", shards=1) as kv:
        kv.put("large", "older")
        kv.compact()
        kv.put("large", LARGE)  # The session of the later writes is older than this entry.
        version = kv.put("later", "first")
        kv.put("later", "second", if_version=version)
        acknowledged = kv.put("last", "kept")
        old = crash_image(tmp_path / "live", tmp_path / "old")
    if is_missing:
        files_with(old / "log/large", LARGE)[0].unlink()
    else:
        flip_bit(old / "log/large", LARGE)

    report = rescue(old, new)

    found, lost = rows_of(new), lost_in(new)
    assert "1 of its log entries cannot be read" in report.losses[0]
    assert lost.pop("later") is Reason.UNDECIDED_WRITE and "later" not in found
    assert lost == ({} if is_missing else {"large": Reason.DAMAGED_LOG})
    assert ("large" in found) == is_missing
    assert found["last"][0] == b"kept" and found["last"][1] > acknowledged


def test_a_log_that_is_behind_its_promise_makes_the_rescue_partial(tmp_path: Path) -> None:
    old = tmp_path / "old"
    with shardkv.open(old, shards=1) as kv:
        kv.put("first", "kept")
        kv.put("second", value_of("second", 100))
    (wal,) = files_with(old / "log", value_of("second", 100), "*.log")
    wal.write_bytes(wal.read_bytes().partition(value_of("second", 100))[0])

    report = rescue(old, tmp_path / "new")

    assert "the newest writes may be missing" in report.losses[0]
    assert list(rows_of(tmp_path / "new")) == ["first"]


@pytest.mark.long
@pytest.mark.parametrize("damage", ["directory", "tables", "wal"])
def test_flushed_keys_are_rescued_without_the_log(damage: str, tmp_path: Path) -> None:
    old, logged = tmp_path / "old", value_of("logged", 100)
    with shardkv.open(old, shards=1) as kv:
        kv.put("flushed", "kept")
        expected = rows_in(kv)
    flush(old, trims_log=True)
    with shardkv.open(old) as kv:
        kv.put("logged", logged)
    if damage == "directory":
        shutil.rmtree(old / "log")
    elif damage == "tables":
        for table in (old / "log").glob("*.ldb"):
            table.unlink()
    else:
        flip_bit(old / "log", logged, "*.log")

    report = rescue(old, tmp_path / "new")

    assert not report.is_complete
    assert without(rows_of(tmp_path / "new"), ["logged"]) == expected


@pytest.mark.long
def test_a_lost_chunk_takes_its_file_and_no_other(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    contents = {name: value_of(name, 3 * CHUNK_BYTES) for name in ("broken", "whole")}
    with shardkv.open(old, shards=4) as kv:
        for name, content in contents.items():
            with kv.files.open(name, "wb") as file:
                file.write(content)
        kv.compact()
    flip_bit(old / "data/large", contents["broken"])

    rescue(old, new)

    lost = lost_in(new)
    assert lost.pop("broken") is Reason.INCOMPLETE_FILE
    assert [key[-9:] for key in lost] == ["/00000002"]
    with shardkv.open(new) as kv, kv.files.open("whole", "rb") as file:
        assert list(rows_in(kv)) == ["whole"]
        assert file.read() == contents["whole"]


def ask_redis(store: Path, *commands: list[str]) -> list[object]:
    async def ask() -> list[object]:
        async with aio.open(store) as kv:
            gateway = Gateway(NoAuthStore(kv), time.time, Random(1))
            await gateway.accounts.check_cluster()
            client = Client(gateway)
            replies = [await client.ask(command) for command in commands]
            for connection in list(gateway.connections.values()):
                connection.abort()
            await gateway.accounts.close()
            await kv.compact()
            return replies

    return asyncio.run(ask())


@pytest.mark.long
def test_a_lost_segment_takes_its_collection_and_no_other(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with shardkv.open(old, shards=4) as kv:
        put_batch(kv, "k")
    items = {
        name: [value_of(f"{name}{n}", 250).hex() for n in range(1000)]
        for name in ("broken", "whole")
    }
    ask_redis(old, *(["RPUSH", name, *members] for name, members in items.items()))
    flip_bit(old / "data/large", items["broken"][500].encode())

    rescue(old, new)

    lost = lost_in(new)
    assert lost.pop("broken") is Reason.INCOMPLETE_COLLECTION
    assert [key[:14] for key in lost] == ["{broken}/list/"]
    replies = ask_redis(new, ["EXISTS", "broken"], ["LRANGE", "whole", "0", "-1"])
    assert replies == [0, items["whole"]]


@pytest.mark.long
@pytest.mark.parametrize("outcome", ["committed", "aborted", "unknown"])
@pytest.mark.parametrize("locks_range", [False, True])
def test_a_prepared_transaction_ends_as_its_home_shard_decided(
    outcome: str, locks_range: bool, tmp_path: Path
) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    participant, home = map(SlotRouting(2), (b"b", b"a"))
    assert participant != home
    with shardkv.open(old, shards=2) as kv:
        kv.put_many({"b": "before", "a": LARGE})
        kv.compact()
    session = 2  # The client above has used the first one in each shard.
    id_ = TransactionId(home, session, 1)
    prepare = Prepare(participant, session, 1, 1, id_, 1, (), (BatchWrite(Op.PUT, b"b", b"after"),))
    if locks_range:
        is_empty = Check(CheckKind.RANGE, b"", RangeState(b"c", None, 0, b""))
        prepare = prepare._replace(checks=(is_empty,), ticket=1)
    part = Participant(home, (), (BatchWrite(Op.APPEND, b"a", b"!"),))
    commits = [] if outcome == "aborted" else [Commit(home, session, 1, 1, (part,), (participant,))]
    append_to_log(old, OpenSession(participant), OpenSession(home), prepare, *commits)
    if outcome == "unknown":
        flip_bit(old / "data/large", LARGE)

    rescue(old, new)

    expected = {
        "committed": ({"a": LARGE + b"!", "b": b"after"}, {}),
        "aborted": ({"a": LARGE, "b": b"before"}, {}),
        "unknown": ({}, {"a": Reason.UNREADABLE, "b": Reason.UNDECIDED_TRANSACTION}),
    }
    assert ({key: value for key, (value, _) in rows_of(new).items()}, lost_in(new)) == expected[
        outcome
    ]
    with shardkv.open(new) as kv:
        kv.put_many({f"d{number}": "not locked" for number in range(8)}, timeout=1)


@pytest.mark.long
@pytest.mark.parametrize("is_frozen", [False, True], ids=["moving", "frozen"])
def test_an_outgoing_shard_is_copied_but_may_be_outdated(is_frozen: bool, tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with shardkv.open(old, shards=2) as kv:
        kv.put_many({"a": "1", "b": "2"})
        expected = rows_in(kv)
    groups = {gid: GroupInfo(bytes([gid]) * 16, ()) for gid in (1, 2)}
    config = ShardConfig(2, (2, 1), groups, previous=(1, 1))
    transfer = append_to_log(old, Configure(encode_config(config)))
    if is_frozen:
        append_to_log(old, Freeze(0, config.number, transfer))

    (loss,) = rescue(old, new).losses

    assert loss.startswith("shard 0 of group 1") and "group 2" in loss
    assert ("frozen" in loss) == is_frozen
    assert rows_of(new) == expected


@pytest.mark.long
def test_a_logged_range_check_is_replayed_unless_a_version_in_its_range_is_unknown(
    tmp_path: Path,
) -> None:
    new = tmp_path / "new"
    with shardkv.open(tmp_path / "live", shards=1) as kv:
        kv.put("large", LARGE)
        values = put_batch(kv, "k") | {"large": LARGE}

        def after_listing(prefix: str) -> None:
            kv.transact(lambda t: t.put(f"after {prefix}", str(len(t.list(prefix)))))

        after_listing("large")  # A value in its own file has its version in the table.
        kv.append("k2", "suffix")
        with pytest.raises(shardkv.CheckFailed):
            kv.txn([shardkv.Range("k2")], [shardkv.Put("rejected", "")])
        after_listing("k2")
        kv.put("inexact", "after a skipped write")
        after_listing("inexact")
        after_listing("k3")
        old = crash_image(tmp_path / "live", tmp_path / "old")
    for key in ("large", "k2"):
        flip_bit(old / "data/large", values[key])

    rescue(old, new)

    undecided = dict.fromkeys(("after k2", "after inexact"), Reason.UNDECIDED_WRITE)
    assert lost_in(new) == dict.fromkeys(("large", "k2"), Reason.UNREADABLE) | undecided
    rows = rows_of(new)
    assert (rows["after large"][0], rows["after k3"][0]) == (b"1", b"11")
    assert "rejected" not in rows
