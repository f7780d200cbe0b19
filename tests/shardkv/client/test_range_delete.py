"""Tests of `delete_prefix`, `delete_range` and `delete_many` on an embedded store."""

import pickle
from collections.abc import Iterator

import pytest

import shardkv
from shardkv.access.permissions import KeyPermissions
from shardkv.client.range_delete import key_range
from shardkv.errors import InvalidArgument, Unavailable
from shardkv.protocol.files import HIDDEN


@pytest.fixture
def kv() -> Iterator[shardkv.Store]:
    with shardkv.open(":memory:", shards=2) as store:
        yield store


def keys_of(kv: shardkv.Store) -> list[bytes]:
    return [row.key for row in kv.list()]


def test_a_prefix_is_deleted_in_steps_and_its_neighbors_remain(kv: shardkv.Store) -> None:
    kv.put_many(dict.fromkeys(["user", "user0", *[f"user/{n}" for n in range(700)]], "v"))
    totals: list[int] = []

    assert kv.delete_prefix("user/", progress=totals.append) == 700
    assert keys_of(kv) == [b"user", b"user0"]
    assert len(totals) > 2
    assert (totals, totals[-1]) == (sorted(totals), 700)
    assert kv.delete_prefix("user/") == 0


@pytest.mark.parametrize(
    ("start", "end", "left"),
    [("b", "d", "ad"), ("", "c", "cd"), ("c", None, "ab"), ("c", "c", "abcd"), ("d", "a", "abcd"),
     ("a", "", "abcd"), ("b", "c", "acd")],
)  # fmt: skip
def test_a_range_includes_its_start_and_excludes_its_end(
    kv: shardkv.Store, start: str, end: str | None, left: str
) -> None:
    kv.put_many(dict.fromkeys("abcd", "v"))

    assert kv.delete_range(start, end) == 4 - len(left)
    assert b"".join(keys_of(kv)) == left.encode()


def test_long_and_binary_keys_and_large_values_are_deleted(kv: shardkv.Store) -> None:
    kv.put_many({b"\xff" * 4094 + bytes([0, n]): "v" for n in range(50)})
    kv.put_many({b"\xff\0%d" % n: bytes(200_000) for n in range(6)})

    assert kv.delete_prefix(b"\xff") == 56


def test_deleting_everything_needs_the_flag(kv: shardkv.Store) -> None:
    kv.put("a", "v")
    with pytest.raises(InvalidArgument, match="all_keys=True"):
        kv.delete_prefix("")
    with pytest.raises(InvalidArgument, match="all_keys=True"):
        kv.delete_range("", None)
    with pytest.raises(InvalidArgument, match="prefix"):
        kv.delete_prefix(None, all_keys=True)  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="at most 4096"):
        kv.delete_range("a", "b" * 4097)

    assert kv.delete_prefix("", all_keys=True) == 1


def test_locks_and_file_chunks_survive_and_a_file_counts_once(kv: shardkv.Store) -> None:
    content = bytes(600_000)
    with kv.files.open("video", "wb") as file:
        file.write(content)
    kv.put_many({b"\xff\xff\xff": "after the hidden keys", b"{door}/lock/note": "not a claim"})
    hidden = [row.key for row in kv.list(HIDDEN)]

    with kv.lock("job") as held, kv.files.open("video") as reader:
        assert kv.delete_prefix("", all_keys=True) == 3
        assert kv.delete_prefix(HIDDEN) == 0
        held.put("fenced", "the lock is still held")
        assert reader.read() == content
    assert [row.key for row in kv.list(HIDDEN)] == hidden, "the collector needs the file's record"
    assert keys_of(kv) == [b"fenced"]


def test_a_recreated_key_has_a_newer_version_and_no_ttl(kv: shardkv.Store) -> None:
    before = kv.put("a", "v", ttl=600)
    kv.delete_prefix("a")

    assert kv.put("a", "w", if_version=0, ttl=shardkv.KEEP) > before
    assert kv.remaining("a") is None


def test_a_watch_sees_every_delete(kv: shardkv.Store) -> None:
    names = {b"w/%d" % n for n in range(100)}
    kv.put_many(dict.fromkeys(names, "v"))
    with kv.watch("w/") as changes:
        kv.delete_prefix("w/")
        seen = [next(changes) for _ in names]

    assert {(change.key, change.value) for change in seen} == {(name, None) for name in names}


def test_an_error_in_the_progress_function_stops_the_delete(kv: shardkv.Store) -> None:
    kv.put_many({f"{{one}}{n}": "v" for n in range(40)})
    with pytest.raises(ZeroDivisionError):
        kv.delete_prefix("{one}", progress=lambda total: total / 0)

    assert len(keys_of(kv)) == 24


def test_delete_many_reports_which_keys_existed(kv: shardkv.Store) -> None:
    kv.put_many({"a": "", "b": "v", "c": "v"})
    with pytest.raises(InvalidArgument):
        kv.delete_many(["a", ""])
    with pytest.raises(InvalidArgument):
        kv.delete_many("abc")

    keys: list[bytes | str] = ["a", b"a", "b", "x"]
    assert kv.delete_many(iter(keys)) == {"a": True, b"a": True, "b": True, "x": False}
    assert keys_of(kv) == [b"c"]


def test_the_count_in_an_error_survives_pickling() -> None:
    error = Unavailable("request timed out")
    error.deleted = 7

    assert "deleted 7 keys" in str(pickle.loads(pickle.dumps(error)))


@pytest.mark.parametrize(
    ("start", "end", "allowed"),
    [("web/a", "web/b", True), ("web/", "web0", True), ("web/", "web00", False),
     ("web", "web/z", False), ("web/a", None, False), ("doc/a", "doc/b", False)],
)  # fmt: skip
def test_a_range_needs_write_permission_for_all_of_it(
    start: str, end: str | None, allowed: bool
) -> None:
    user = KeyPermissions("web", reads=(b"web/", b"doc/"), writes=(b"web/",))

    assert user.may_delete_prefix(key_range(start, end, False).prefix) is allowed
