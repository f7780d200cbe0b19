"""Tests for unique indexes through the Python API."""

import asyncio
import json
import pickle
from collections import Counter
from random import Random

import pytest

import shardkv
from shardkv import CheckFailed, Delete, Put, UniqueViolation, Version
from shardkv.client.indexes import guards, unique
from shardkv.protocol.indexes import GUARD_BYTES_MAX
from tests.support.kinds_of_writes import WRITES
from tests.support.one_node import in_virtual_time, one_node


def user(email, **more):
    return json.dumps({"email": email, **more})


@pytest.fixture
def kv():
    with shardkv.open(":memory:", shards=4) as store:
        store.put("user/ada", user("ada@x"))
        store.view("user/").create_index("email", unique=True)
        yield store


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_every_kind_of_write_gets_a_free_value_but_not_a_taken_one(kv, write):
    with pytest.raises(UniqueViolation) as caught:
        write(kv, "user/eve", user("ada@x"))
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.fields, error.key, error.holder) == (("email",), b"user/eve", b"user/ada")
    assert "user/eve" not in kv
    assert not kv.count("other/")

    write(kv, "user/eve", user("eve@x"))

    assert list(kv.view("user/").where(email="eve@x").keys()) == ["eve"]
    with pytest.raises(UniqueViolation):
        kv.put("user/bob", user("eve@x"))


@pytest.mark.parametrize("email", ["eve@x", "ada@x"])
@in_virtual_time
async def test_an_append_is_verified_again_if_its_record_has_changed(email, monkeypatch):
    """After the change, the result is no record, so it neither takes nor duplicates a value."""

    async def change_the_record(*arguments):
        monkeypatch.undo()
        await kv.put("user/eve", "text before ")
        return await guards.read_guards(*arguments)

    async with one_node(1) as node:
        kv = node.kv
        await kv.put("user/ada", user("ada@x"))
        await kv.view("user/").create_index("email", unique=True)
        await kv.put("user/eve", " ")
        monkeypatch.setattr(unique, "read_guards", change_the_record)

        await kv.append("user/eve", user(email))

        assert await kv.get("user/eve") == f"text before {user(email)}".encode()


@in_virtual_time
async def test_an_append_that_a_change_turns_into_a_duplicate_is_rejected(monkeypatch):
    async def change_the_record(*arguments):
        monkeypatch.undo()
        await kv.put("user/eve", " ")
        return await guards.read_guards(*arguments)

    async def hide_the_record(*arguments):
        monkeypatch.setattr(unique.UniqueWriter, "_read_appended", read_appended)
        await kv.put("user/eve", "text before ")
        return await read_appended(*arguments)

    async with one_node(1) as node:
        kv, read_appended = node.kv, unique.UniqueWriter._read_appended
        await kv.put("user/ada", user("ada@x"))
        await kv.view("user/").create_index("email", unique=True)
        monkeypatch.setattr(unique.UniqueWriter, "_read_appended", hide_the_record)
        monkeypatch.setattr(unique, "read_guards", change_the_record)

        with pytest.raises(UniqueViolation):
            await kv.append("user/eve", user("ada@x"))


def test_a_failed_condition_outranks_a_taken_value(kv):
    version = kv.put("user/eve", user("eve@x"))

    with pytest.raises(shardkv.VersionMismatch) as caught:
        kv.txn([], [Put("user/bob", user("ada@x")), Put("user/eve", "", if_version=version + 1)])
    assert (caught.value.version, caught.value.operation) == (version, 1)
    for key in "abcdefgh":  # Some of their shards come after that of the write.
        with pytest.raises(CheckFailed):
            kv.txn([Version(key, 9)], [Put("user/bob", user("ada@x"))])
    assert not kv.view("user/").put_if_absent("eve", {"email": "ada@x"})


def test_records_swap_values_only_in_one_transaction(kv):
    kv.put("user/eve", user("eve@x"))
    swap = {"user/ada": user("eve@x"), "user/eve": user("ada@x")}

    with pytest.raises(UniqueViolation):
        kv.put_many(swap)
    kv.txn([], [Put(*item) for item in swap.items()])
    kv.txn([], [Put("user/bob", user("ada@x")), Delete("user/eve")])

    assert dict(kv.view("user/")) == {"ada": {"email": "eve@x"}, "bob": {"email": "ada@x"}}


def test_one_transaction_cannot_give_two_records_a_value(kv):
    with pytest.raises(UniqueViolation) as caught:
        kv.txn([], [Put("a", ""), Put("user/a", user("new@x")), Put("user/b", user("new@x"))])

    assert (caught.value.operation, caught.value.holder) == (2, b"user/a")


def test_values_with_a_null_never_collide(kv):
    seats = kv.view("seat/")
    seats.create_index("row", "number", unique=True)

    seats.update(a={"row": 1}, b={"row": 1}, c={"row": 1, "number": 1}, d={"row": 2, "number": 1})

    with pytest.raises(UniqueViolation, match="same row and number"):
        seats["e"] = {"row": 1.0, "number": 1}


def test_a_value_is_free_again_once_its_record_is_gone(kv):
    for remove in (kv.delete, kv.delete_prefix, lambda key: kv.put(key, "no record")):
        remove("user/ada")
        kv.put("user/eve", user("ada@x"))
        remove("user/eve")
        kv.put("user/ada", user("ada@x"))


def test_a_transaction_is_verified_in_the_indexes_of_all_prefixes(kv):
    kv.view("user/admin/").create_index("pin", unique=True)
    kv.view("{t}team/").create_index("name", unique=True)
    writes = [Put("{t}team/1", '{"name":1}'), Put("user/admin/1", user("1@x", pin=1))]

    kv.txn([], writes)

    for key, value in {
        "{t}team/2": '{"name":1}',
        "user/admin/2": user("2@x", pin=1),
        "user/admin/3": user("ada@x", pin=3),
    }.items():
        with pytest.raises(UniqueViolation):
            kv.txn([], [*writes, Put(key, value)])


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("owners", [(1, 1, 1, 1), (1, 2, 1, 2)])
@in_virtual_time
async def test_concurrent_bulk_loads_write_each_free_value_once(owners, seed):
    rng = Random(seed)
    async with one_node(*owners) as node:
        kv, users = node.kv, node.kv.view("user/")
        await users.put_many({f"old{n}": {"email": n} for n in range(30)})
        await users.create_index("email", unique=True)
        loads = [
            [(f"user/{load}.{n}", user(rng.randrange(150)), None) for n in range(80)]
            for load in range(3)
        ]
        loads[0] += [(f"user/old{n}", user(n, again=True), None) for n in range(30)]

        outcomes = await asyncio.gather(*map(kv._put_each, loads))

        stored = {row.key: row async for row in kv.list("user/", values=True)}
        emails = Counter(json.loads(row.value)["email"] for row in stored.values())
        assert set(emails.values()) == {1}
        for rows, results in zip(loads, outcomes, strict=True):
            for (key, value, _), result in zip(rows, results, strict=True):
                if isinstance(result, UniqueViolation):
                    assert key.encode() not in stored
                    assert (
                        json.loads(stored[result.holder].value)["email"]
                        == json.loads(value)["email"]
                    )
                else:
                    assert stored[key.encode()][1:3] == (result, value.encode())


def test_only_a_value_that_was_used_before_is_looked_up(kv, monkeypatch):
    looked_up, holders_of = [], unique.holders_of
    monkeypatch.setattr(
        unique, "holders_of", lambda *given: looked_up.append(given) or holders_of(*given)
    )
    users = kv.view("user/")

    users.put_many({str(n): {"email": n} for n in range(1100)})
    users.put_many({str(n): {"email": n} for n in range(1200)})
    assert len(looked_up) <= 1  # Fingerprints may collide.

    with pytest.raises(UniqueViolation):
        users["new"] = {"email": 1150}
    assert len(users) == 1201


def test_a_large_write_of_used_values_may_replace_a_file(kv):
    kv.put_many({f"user/{n}": user(n) for n in range(20)})
    kv.delete_prefix("user/")
    with kv.files.open("user/0", "wb") as file:
        file.write(b"content")

    kv.txn([], [Put(f"user/{n}", user(n)) for n in range(20)])

    assert kv.get("user/0") == user(0).encode()


def test_a_guard_never_forgets_a_fingerprint():
    rng, guard, added = Random(1), b"", []
    while len(guard) < GUARD_BYTES_MAX:
        added.append(bytes(rng.choices(range(20), k=guards.FINGERPRINT_BYTES)))
        guard = guards.with_fingerprints(guard, added[-1])
        assert {guard[at : at + 2] for at in range(0, len(guard), 2)} == set(added)
        assert guards.may_contain(guard, b"\xff\xff") == (len(guard) == GUARD_BYTES_MAX)
    assert guards.with_fingerprints(guard, b"\xff\xff") == guard


@in_virtual_time
async def test_a_client_with_an_outdated_catalog_follows_the_current_one():
    async with one_node(1, 2) as node:
        ours, theirs = node.kv.view("user/"), node.cluster.client()[0].view("user/")
        await theirs.create_index("email", unique=True)
        await ours.put("a", {"email": 1, "pin": 1})

        await theirs.drop_index("email", unique=True)
        await theirs.create_index("pin", unique=True)

        await ours.put("b", {"email": 1, "pin": 2})
        await theirs.create_index("name", unique=True)
        await ours.put("c", {"name": "c", "pin": 3})
        with pytest.raises(UniqueViolation, match="same name"):
            await ours.put("d", {"name": "c", "pin": 4})


@in_virtual_time
async def test_a_run_of_new_values_takes_one_commit_each_and_still_finds_a_duplicate():
    async with one_node(1) as node:
        kv, server = node.kv, node.server(1)
        await kv.view("user/").create_index("email", unique=True)
        await kv.put("user/first", user("first@x"))
        before = server.machine.client_writes

        for number in range(5):
            await kv.put(f"user/{number}", user(f"{number}@x"))

        assert server.machine.client_writes - before == 5
        with pytest.raises(UniqueViolation):
            await kv.put("user/eve", user("3@x"))
        await kv.put("user/3", user("3@x", age=30))
        assert await kv.view("user/").count() == 6


@in_virtual_time
async def test_a_put_that_expects_a_new_value_succeeds_after_the_index_is_dropped():
    async with one_node(1) as node:
        kv = node.kv
        await kv.view("user/").create_index("email", unique=True)
        await kv.put("user/ada", user("ada@x"))
        outdated = dict(kv._internals.catalogs)
        await kv.view("user/").drop_index("email", unique=True)
        kv._internals.catalogs.update(outdated)

        await kv.put("user/eve", user("ada@x"))

        assert await kv.view("user/").count() == 2


@pytest.mark.long
@in_virtual_time
async def test_a_load_finds_a_duplicate_whose_guard_it_has_assumed_to_be_absent():
    async with one_node(1, 1) as node:
        users = node.kv.view("user/")
        await users.create_index("email", unique=True)
        await users.put("ada", {"email": "ada@x"})
        loaded = {f"{number:04}": {"email": f"{number}@x"} for number in range(1100)}

        with pytest.raises(UniqueViolation) as caught:
            await users.put_many(loaded | {"eve": {"email": "ada@x"}, "bob": {"email": "7@x"}})

        assert (caught.value.key, caught.value.holder) == (b"user/eve", b"user/ada")
        assert await users.count() == 1 + len(loaded)
