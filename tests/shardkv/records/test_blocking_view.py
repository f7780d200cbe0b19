"""Tests for the blocking view, on an embedded store."""

import pickle
from collections import Counter
from collections.abc import Callable, Iterator, MutableMapping
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

import shardkv
from shardkv import KEEP, DecodeError, EncodeError, InvalidArgument, Store, View
from shardkv.records import blocking_view

FALSY = [None, False, 0, 0.0, "", [], {}]


@pytest.fixture(scope="module")
def kv() -> Iterator[Store]:
    with shardkv.open(":memory:", shards=4) as store:
        yield store


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    return f"{request.node.name[-40:]}/"


@pytest.fixture
def view(kv: Store, prefix: str) -> View[Any]:
    return kv.view(prefix)


def minutes_left(view: View[Any], key: str) -> int | None:
    seconds = view.remaining(key)
    return None if seconds is None else round(seconds / 60)


OPERATIONS: list[Callable[[Any, str, Any], object]] = [
    lambda m, key, value: m[key],
    lambda m, key, value: m.get(key, "default"),
    lambda m, key, value: key in m,
    lambda m, key, value: m.__setitem__(key, value),
    lambda m, key, value: m.__delitem__(key),
    lambda m, key, value: m.pop(key),
    lambda m, key, value: m.pop(key, value),
    lambda m, key, value: m.setdefault(key),
    lambda m, key, value: m.setdefault(key, value),
    lambda m, key, value: m.update({key: value}, a=value),
    lambda m, key, value: m.update([(key, 1), (key, value)]),
    lambda m, key, value: ((key, value) in m.items(), value in m.values()),
    lambda m, key, value: (len(m), bool(m), sorted(m)),
    lambda m, key, value: m.clear(),
]


@pytest.mark.long
def test_a_view_behaves_like_a_dict(kv: Store, view: View[Any], prefix: str) -> None:
    def outcome(operation: Any, *arguments: Any) -> str:
        try:
            return repr(operation(*arguments))
        except KeyError as error:
            return repr(error)

    neighbors = {prefix[:-1]: "before", prefix[:-1] + "0": "after"}
    kv.put_many(neighbors)
    rng, model = Random(1), {}
    for _ in range(200):
        operation = rng.choice(OPERATIONS)
        arguments = rng.choice(["", "a", "é/x"]), rng.choice([*FALSY, {"a": [1]}])
        assert outcome(operation, view, *arguments) == outcome(operation, model, *arguments)

    assert isinstance(view, MutableMapping) and view == model
    assert kv.get_many(neighbors) == {key: text.encode() for key, text in neighbors.items()}


@pytest.mark.parametrize(
    ("codec", "values"),
    [
        ("json", [*FALSY, {"é": [1.5, 2**70]}]),
        ("msgpack", [*FALSY, b"", {1: b"\xff", (2, (3,)): 4}, datetime(2024, 1, 2, tzinfo=UTC)]),
        ("text", ["", "é\0"]),
        ("bytes", [b"", b"\xff"]),
        (pickle, [None, {1, 2}]),
    ],
    ids=["json", "msgpack", "text", "bytes", "pickle"],
)
def test_values_round_trip_and_differ_from_missing_keys(
    kv: Store, prefix: str, codec: Any, values: list[Any]
) -> None:
    view = kv.view(prefix, codec)
    written = {f"{at:02}": value for at, value in enumerate(values)}
    view.update(written)

    assert repr(view.get_many([*written, "missing"])) == repr(dict(view.items())) == repr(written)
    for key, value in written.items():
        assert not view.put_if_absent(key, values[-1])
        assert view.get(key, "missing") == view.setdefault(key, values[-1]) == value
        assert view.pop(key, "missing") == value
    assert not view


def test_other_programs_can_read_the_json(kv: Store, view: View[Any], prefix: str) -> None:
    view["a"] = {"name": "Zoë", "tags": [1, None]}

    assert kv.get(prefix + "a") == '{"name":"Zoë","tags":[1,null]}'.encode()


@pytest.mark.parametrize(
    ("codec", "value"),
    [("json", {1}), ("json", float("nan")), ("json", "\ud800"), ("json", "x" * 2**20),
     ("msgpack", 2**64), ("text", b"x"), ("bytes", "x"), ("bytes", 3)],
    ids=range(8),
)  # fmt: skip
def test_a_value_that_does_not_encode_names_its_key_and_writes_nothing(
    kv: Store, prefix: str, codec: Any, value: Any
) -> None:
    view = kv.view(prefix, codec)

    with pytest.raises(EncodeError, match=f"'{prefix[:20]}.*/bad'") as raised:
        view.put_many({"good": b"x" if codec == "bytes" else "x", "bad": value})

    assert raised.value.key == f"{prefix}bad".encode() and raised.value.__cause__
    assert not view


def test_a_value_that_does_not_decode_names_its_key_and_is_kept(
    kv: Store, view: View[Any], prefix: str
) -> None:
    kv.put(prefix + "bad", b"not json")
    reads: list[Callable[[], object]] = [
        lambda: view["bad"],
        lambda: view.get("bad", 1),
        lambda: view.get_many(["bad"]),
        lambda: list(view.values()),
        lambda: view.pop("bad", None),
        lambda: view.popitem(),
        lambda: view.setdefault("bad", 1),
        lambda: view.modify("bad", str, default=1),
    ]

    for read in reads:
        with pytest.raises(DecodeError, match="/bad'") as raised:
            read()

    assert pickle.loads(pickle.dumps(raised.value)).key == f"{prefix}bad".encode()
    assert kv.get(prefix + "bad") == b"not json"
    assert "bad" in view and list(view) == ["bad"]
    del view["bad"]
    assert not view


def test_a_key_error_in_a_codec_is_not_a_missing_key(kv: Store, prefix: str) -> None:
    class Colors:
        dumps = staticmethod(str)
        loads = {b"red": "red"}.__getitem__

    view = kv.view(prefix, Colors())
    view["sky"] = "blue"

    with pytest.raises(DecodeError, match="KeyError"):
        view.get("sky")


def test_a_file_under_the_prefix_is_not_decoded(kv: Store, prefix: str) -> None:
    with kv.files.open(prefix + "file", "wb") as file:
        file.write(b"x")

    with pytest.raises(shardkv.IsAFile):
        list(kv.view(prefix, "bytes").values())


def test_a_key_that_is_not_utf8_can_be_read_and_deleted(
    kv: Store, view: View[Any], prefix: str
) -> None:
    kv.put(prefix.encode() + b"\xff", "1")

    (key,) = view

    assert view.pop(key) == 1 and not view


def test_invalid_arguments_are_rejected(kv: Store, view: Any) -> None:
    calls: dict[str, Callable[[], object]] = {
        "must be str, not int": lambda: 7 in view,
        "must be str, not bytes": lambda: view[b"a"],
        "not valid Unicode": lambda: view["\ud800"],
        "not a single str": lambda: view.get_many("abc"),
        "codec must be 'json', .* not 'pickle'": lambda: kv.view("a/", "pickle"),
        "an object with dumps": lambda: kv.view("a/", dict),
        "ttl must be": lambda: kv.view("a/", ttl=0),
        "prefix must be": lambda: kv.view(None),
    }

    for message, call in calls.items():
        with pytest.raises(InvalidArgument, match=message):
            call()


def test_a_view_of_the_whole_store_cannot_be_cleared(kv: Store) -> None:
    kv.put("precious", "1")

    with pytest.raises(InvalidArgument, match="empty prefix"):
        kv.view("").clear()

    assert kv.view("")["precious"] == 1


def test_every_write_uses_the_default_ttl_unless_it_has_its_own(kv: Store, prefix: str) -> None:
    view = kv.view(prefix, ttl=timedelta(hours=1))
    writes: list[Callable[..., object]] = [
        lambda key, **ttl: view.put(key, 1, **ttl),
        lambda key, **ttl: view.put_many({key: 1}, **ttl),
        lambda key, **ttl: view.put_if_absent(key, 1, **ttl),
        lambda key, **ttl: view.setdefault(key, 1, **ttl),
        lambda key, **ttl: view.modify(key, abs, default=1, **ttl),
        lambda key, **ttl: kv.transact(lambda t: view.within(t).put(key, 1, **ttl)),
    ]

    for at, write in enumerate(writes):
        write(f"{at}a"), write(f"{at}b", ttl=600), write(f"{at}c", ttl=None)
        assert [minutes_left(view, f"{at}{case}") for case in "abc"] == [60, 10, None], at
    view["set"] = 1
    view.update(updated=1)
    assert minutes_left(view, "set") == minutes_left(view, "updated") == 60


def test_modify_and_keep_leave_the_expiration_unchanged(kv: Store, prefix: str) -> None:
    view = kv.view(prefix, ttl=3600)
    view["a"] = 1
    assert view.expire("a", timedelta(minutes=10))

    view.put("a", 2, ttl=KEEP)
    assert view.modify("a", lambda number: number + 1) == 3

    assert minutes_left(view, "a") == 10
    assert view.persist("a") and minutes_left(view, "a") is None


def test_modify_runs_again_after_a_conflict_with_a_fresh_default(view: View[Any]) -> None:
    seen, default = [], []

    def append(items: list[str]) -> list[str]:
        seen.append(list(items))
        with shardkv.outside():
            if len(seen) == 1:
                view["a"] = ["theirs"]
            elif len(seen) == 2:
                del view["a"]
        items.append("mine")
        return items

    assert view.modify("a", append, default=default) == view["a"] == ["mine"]
    assert seen == [[], ["theirs"], []] and default == []


def test_a_modify_that_fails_writes_nothing(view: View[Any]) -> None:
    view["a"] = [1]

    with pytest.raises(InvalidArgument, match="returned None for key 'a'"):
        view.modify("a", lambda items: items.append(2))
    with pytest.raises(IndexError):
        view.modify("a", lambda items: items[5])
    with pytest.raises(KeyError, match="missing"):
        view.modify("missing", abs)

    assert view == {"a": [1]}


class Interrupted:
    """An integer codec that runs another client's operation the first time that it is used."""

    def __init__(self, other: Callable[[], object]) -> None:
        self._others = [other]

    def dumps(self, value: int) -> str:
        return str(self.loads(b"%d" % value))

    def loads(self, data: bytes) -> int:
        if self._others:
            with shardkv.outside():
                self._others.pop()()
        return int(data)


def test_setdefault_and_pop_are_atomic(kv: Store, view: View[Any], prefix: str) -> None:
    assert kv.view(prefix, Interrupted(lambda: view.put("a", 1))).setdefault("a", 2) == 1
    assert kv.view(prefix, Interrupted(lambda: view.put("a", 3))).pop("a") == 3

    view.update(a=4, b=5)
    assert kv.view(prefix, Interrupted(lambda: view.pop("a"))).popitem() == ("b", 5)
    with pytest.raises(KeyError, match="empty"):
        view.popitem()


def test_a_transaction_spans_views_and_is_all_or_nothing(kv: Store, prefix: str) -> None:
    stock, orders = kv.view(prefix + "stock/"), kv.view(prefix + "order/", "text")
    stock["tea"] = 1

    def order(t: shardkv.Transaction, name: str) -> None:
        orders.within(t)[name] = "tea"
        assert orders.within(t)[name] == "tea"
        del stock.within(t)["tea"]

    kv.transact(lambda t: order(t, "first"))
    with pytest.raises(KeyError, match="tea"):
        kv.transact(lambda t: order(t, "second"))

    assert (stock, orders) == ({}, {"first": "tea"})


def test_scan_returns_a_range(view: View[Any]) -> None:
    view.update({"a": 1, "b/1": 2, "b/2": 3, "c": 4})

    assert list(view.scan("b/")) == [("b/1", 2), ("b/2", 3)]
    assert dict(view.scan(start="b/2", end="c")) == {"b/2": 3}
    assert list(view.scan(end="c", reverse=True, limit=2)) == [("b/2", 3), ("b/1", 2)]
    assert list(view.scan(end="")) == []
    assert list(reversed(view)) == ["c", "b/2", "b/1", "a"]
    assert view.delete_many(["c", "missing"]) == {"c": True, "missing": False}


def test_bulk_operations_do_not_read_or_delete_keys_one_at_a_time(
    kv: Store, view: View[Any], prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    view.update((str(number), number) for number in range(100))
    calls: Counter[str] = Counter()
    for name in ("get", "put", "delete", "delete_many", "put_many"):
        method = getattr(kv, name)
        monkeypatch.setitem(
            vars(kv), name, lambda *a, _n=name, _m=method, **k: (calls.update([_n]), _m(*a, **k))[1]
        )
    monkeypatch.setattr(blocking_view, "UPDATE_KEYS", 40)
    copy = kv.view("copy of " + prefix)

    copy.update(view)
    assert len(copy) == 100 and sum(copy.values()) == 4950 and 99 in copy.values()
    assert copy == view
    copy.clear()

    assert not copy and calls == {"put_many": 3}


@pytest.mark.long
def test_large_values_do_not_exceed_the_limit_of_bytes_in_flight(kv: Store, prefix: str) -> None:
    view = kv.view(prefix, "bytes")

    view.update(dict.fromkeys(map(str, range(70)), bytes(2**20)))

    assert len(view) == 70
    view.clear()


@pytest.mark.parametrize("option", ["ttl", "timeout"])
def test_update_does_not_store_an_option_as_a_key(view: View[Any], option: str) -> None:
    with pytest.raises(shardkv.InvalidArgument, match=rf"put_many\(values, {option}="):
        view.update({"a": 1}, **{option: 5})
    assert not view
    view.update({option: 5}, other=6)
    assert dict(view.items()) == {option: 5, "other": 6}


@pytest.mark.parametrize("reverse", [False, True])
def test_pages_cover_a_range_once(view: View[Any], reverse: bool) -> None:
    view.update({key: [key] for key in "abcdefg"})
    expected = sorted([(key, [key]) for key in "bcdef"], reverse=reverse)

    pages = [view.list_page(start="b", end="g", reverse=reverse, limit=2)]
    while (token := pages[-1].token) is not None:
        pages.append(view.list_page(start="b", end="g", reverse=reverse, limit=2, token=token))

    assert [list(page.items) for page in pages] == [expected[:2], expected[2:4], expected[4:]]
    after = expected[2][0]
    assert list(view.scan(start="b", end="g", reverse=reverse, after=after)) == expected[3:]
    assert view.list_page(reverse=reverse, after=after, limit=1).items == (expected[3],)
    with pytest.raises(InvalidArgument, match="different listing"):
        view.list_page("b", token=pages[0].token)


def test_a_watch_decodes_changes_and_continues_after_a_bad_value(
    kv: Store, view: View[Any], prefix: str
) -> None:
    with view.watch("a") as changes, view.watch(key="a") as single:
        view["b"] = "outside"
        view["a1"] = None
        stored = next(changes)
        del view["a1"]
        deleted = next(changes)
        kv.put(f"{prefix}a2", "not JSON")
        with pytest.raises(DecodeError):
            next(changes)
        view["a"] = {"n": 1}

        assert (stored.key, stored.value, stored.deleted) == ("a1", None, False)
        assert (deleted.key, deleted.value, deleted.deleted) == ("a1", None, True)
        version = kv.get_row(f"{prefix}a").version
        assert changes.next(10) == single.next(10) == ("a", {"n": 1}, version)
        assert changes.next(0) is None
    assert list(changes) == []
    with pytest.raises(InvalidArgument, match="either prefix or key"):
        view.watch("a", key="a")


def test_modify_keeps_a_ttl_that_changed_after_its_read(view: View[Any]) -> None:
    view.put("key", 1, ttl=60)

    def increment(value: int) -> int:
        with shardkv.outside():  # This leaves the version unchanged, so there is no retry.
            view.expire("key", 3600)
        return value + 1

    assert view.modify("key", increment) == 2
    assert minutes_left(view, "key") == 60
