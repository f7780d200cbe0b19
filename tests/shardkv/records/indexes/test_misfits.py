"""Tests that no write stores a value that an index cannot hold, and that each one says why."""

import pickle
from dataclasses import dataclass

import pytest

import shardkv
from shardkv import Append, CheckFailed, Delete, NotIndexable, Put, Version, VersionMismatch
from tests.support.kinds_of_writes import WRITES, others
from tests.support.one_node import in_virtual_time, one_node

FITTING, MISFIT = '{"year": 1965}', '{"year": "1965"}'
REASON = "its 'year' must be present, and must be a finite number"


@dataclass
class Book:
    year: int


@pytest.fixture(params=[False, True], ids=["plain", "unique"])
def kv(request):
    with shardkv.open(":memory:", shards=4) as store:
        store.view("user/", Book).create_index("year", unique=request.param)
        yield store


def books(kv):
    return dict(kv.view("user/", Book).where(year__gte=0).items())


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_every_kind_of_write_rejects_a_misfit_and_its_retry(kv, write):
    for _ in range(2):
        with pytest.raises(NotIndexable) as caught:
            write(kv, "user/dune", MISFIT)
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.key, error.reason) == (b"user/dune", REASON)
        assert f"cannot index 'user/dune', because {REASON}" in str(error)
        assert "user/dune" not in kv
        assert not kv.count("other/")

    write(kv, "user/dune", FITTING)

    assert books(kv) == {"dune": Book(1965)}


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        *[(b'{"year": %b}' % each, REASON) for each in (b"true", b"[1]", b"{}", b"NaN", b"1e999")],
        (b"{}", REASON),
        (FITTING[:-1].encode(), "not valid JSON"),
        (FITTING.encode("utf-8-sig"), "byte order mark"),
        (FITTING.encode("utf-16"), "UTF-8"),
        (b'{"year": 1, "x": %b}' % (b"[" * 64 + b"]" * 64), "more than 64 deep"),
    ],
)
def test_a_misfit_leaves_the_record_with_its_version_ttl_and_entry(kv, value, reason):
    kv.put("user/dune", FITTING, ttl=1000)
    before = kv.get_row("user/dune")

    with pytest.raises(NotIndexable, match=reason):
        kv.put("user/dune", value)

    assert kv.get_row("user/dune") == before and kv.remaining("user/dune")
    assert books(kv) == {"dune": Book(1965)}


def test_other_values_and_other_prefixes_are_stored_without_an_entry(kv):
    values = {"user/text": "text", "user/list": "[{}]", "user/empty": "", "users": MISFIT}

    kv.put_many(values)
    kv.add("user/count", 1)
    with kv.files.open("user/file", "wb") as file:
        file.write(b"{" * 100_000)

    assert kv.get_many(values) == {key: value.encode() for key, value in values.items()}
    assert not books(kv)


def test_put_many_fails_only_for_its_misfits(kv):
    values = {f"user/{year}": f'{{"year": {year}}}' for year in range(40)}

    with pytest.raises(NotIndexable) as caught:
        kv.put_many(values | {"user/7": MISFIT, "user/30": "{"})

    assert caught.value.key == b"user/7"
    assert books(kv) == {str(year): Book(year) for year in range(40) if year not in (7, 30)}


def test_an_append_is_checked_with_the_value_that_it_extends(kv):
    kv.put("user/dune", FITTING)

    with pytest.raises(NotIndexable, match="not valid JSON"):
        kv.append("user/dune", FITTING)
    kv.append("user/dune", "\n")

    assert kv.get("user/dune") == FITTING.encode() + b"\n"


@pytest.mark.parametrize("repair", [Put("user/dune", FITTING), Delete("user/dune")])
@pytest.mark.parametrize("misfit", [Put("user/dune", MISFIT), Append("user/dune", "{")])
def test_a_misfit_is_rejected_even_if_a_later_write_would_replace_it(kv, misfit, repair):
    with pytest.raises(NotIndexable) as caught:
        kv.txn([], [*others(3), misfit, repair], timeout=2)

    assert caught.value.operation == 3
    assert not kv.count()


def test_a_failed_condition_outranks_a_misfit(kv):
    with pytest.raises(VersionMismatch):
        kv.put("user/dune", MISFIT, if_version=5)
    for key in "abcdefgh":  # Some of their shards come after that of the write.
        with pytest.raises(CheckFailed):
            kv.txn([Version(key, 9)], [Put("user/dune", MISFIT)])


def test_an_idempotent_retry_is_applied_once_the_index_is_gone(kv):
    ((_, is_unique, _),) = kv.view("user/").indexes()
    with pytest.raises(NotIndexable):
        kv.put("user/dune", MISFIT, idempotency_key="request")
    kv.view("user/").drop_index("year", unique=is_unique)

    version = kv.put("user/dune", MISFIT, idempotency_key="request")

    assert kv.put("user/dune", MISFIT, idempotency_key="request") == version


@in_virtual_time
async def test_a_misfit_in_any_group_aborts_a_transaction_across_groups():
    async with one_node(1, 2, 3) as node:
        kv = node.kv
        await kv.view("k/", Book).create_index("year")
        names = [b"k/%d" % number for number in range(20)]
        keys = [*dict(zip(await kv.shards_of(names), names, strict=True)).values()]
        assert len(keys) == 3

        for at, unfit in enumerate(keys):
            with pytest.raises(NotIndexable) as caught:
                await kv.txn([], [Put(key, MISFIT if key == unfit else FITTING) for key in keys])
            assert (caught.value.key, caught.value.operation) == (unfit, at)
            assert not await kv.count()

        await kv.txn([], [Put(key, FITTING) for key in keys], timeout=0.5)  # Nothing is locked.


@in_virtual_time
async def test_a_cached_catalog_neither_hides_nor_invents_a_misfit():
    async with one_node(1, 2) as node:
        kv, other = node.kv, node.cluster.client()[0].view("user/", Book)
        await kv.view("user/").create_index("title", unique=True)
        await kv.put("user/emma", '{"title": "Emma", "year": 1815}')
        misfit = '{"title": "Dune", "year": "1965"}'

        await other.create_index("year")
        with pytest.raises(NotIndexable):
            await kv.put("user/dune", misfit)
        await other.drop_index("year")

        await kv.put("user/dune", misfit)
