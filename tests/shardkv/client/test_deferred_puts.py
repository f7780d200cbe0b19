"""Tests that an import succeeds under unique indexes whenever its result has no duplicates."""

import json
from random import Random

import pytest

import shardkv
from shardkv import UniqueViolation
from shardkv.common.limits import MIB
from shardkv.transfer import deferred_puts, import_export

COUNT = 12
SHIFT = [number + 1 for number in range(COUNT)]
CYCLE = [number % COUNT for number in SHIFT]
SWAPS = [number ^ 1 for number in range(COUNT)]


@pytest.fixture
def kv(monkeypatch):
    monkeypatch.setattr(import_export, "BATCH_ROWS", 5)
    monkeypatch.setattr(deferred_puts, "GROUP_ROWS", 3)
    with shardkv.open(":memory:", shards=2) as store:
        for field in "xy":
            store.view("r/").create_index(field, unique=True)
        yield store


def records(xs, ys=None, **more):
    pairs = enumerate(zip(xs, ys or [None] * len(xs), strict=True))
    return [(f"r/{at:02}", json.dumps({"x": x, "y": y, **more})) for at, (x, y) in pairs]


def stored(kv):
    return [(row.key.decode(), row.value.decode()) for row in kv.list(values=True)]


def load(kv, directory, rows, prefix="", **fields):
    """Import rows. The file's keys lack `prefix`, which the import adds again."""
    rows = [(key.removeprefix(prefix), value) for key, value in rows]
    lines = [json.dumps({"key": key, "value": value, **fields}) for key, value in rows]
    (directory / "rows.jsonl").write_text("\n".join(lines))
    return kv.import_file(directory / "rows.jsonl", prefix, keep_last=True)


@pytest.mark.parametrize(("order", "prefix"), [(1, ""), (-1, "r/")])
@pytest.mark.parametrize("xs", [SHIFT, SWAPS, CYCLE], ids=["shift", "swaps", "cycle"])
def test_an_import_moves_unique_values_between_records(kv, tmp_path, xs, order, prefix):
    kv.put_many(dict(records(range(COUNT))))

    result = load(kv, tmp_path, records(xs)[::order], prefix, ttl=600)

    assert stored(kv) == records(xs)
    assert result.rows == COUNT and all(kv.remaining(key) for key, _ in records(xs))


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(20))
def test_an_import_rearranges_the_values_of_several_indexes(kv, tmp_path, seed):
    rng = Random(seed)
    wanted = records(*[rng.sample(range(COUNT + seed % 3), COUNT) for _ in "xy"])
    kv.put_many(dict(records(range(COUNT), range(COUNT))))

    load(kv, tmp_path, rng.sample(wanted, COUNT))

    assert stored(kv) == wanted


@pytest.mark.parametrize("xs", [SHIFT, SWAPS], ids=["shift", "swaps"])
def test_no_record_is_ever_absent_unless_a_cycle_is_long(kv, tmp_path, xs, monkeypatch):
    kv.put_many(dict(records(range(COUNT))))
    write, counts = shardkv.aio.Store.txn, []

    async def counted(store, *arguments):
        await write(store, *arguments)
        counts.append(await store.count())

    monkeypatch.setattr(shardkv.aio.Store, "txn", counted)
    load(kv, tmp_path, records(xs))

    assert set(counts) == {COUNT}


@pytest.mark.parametrize("at", [0, COUNT])
@pytest.mark.parametrize("wanted", [0, 5, 100])
def test_a_real_duplicate_fails_the_import_and_deletes_no_record(kv, tmp_path, wanted, at):
    kv.put_many(dict(records([*range(COUNT), 100])))
    rows = records(CYCLE)
    rows.insert(at, ("r/new", json.dumps({"x": wanted})))

    with pytest.raises(UniqueViolation) as caught:
        load(kv, tmp_path, rows)

    assert caught.value.operation is None
    assert "whose unique values were taken" in caught.value.__notes__[0]
    assert kv.count(end="r/new") == COUNT + 1


def test_a_failed_import_names_the_record_that_it_has_deleted(kv, tmp_path):
    kv.put_many(dict(records([*range(COUNT), None], [*[None] * COUNT, 7])))
    kv.view("r/").drop_index("x", unique=True)  # A violation names the last index that it concerns.
    kv.view("r/").create_index("x", unique=True)

    with pytest.raises(UniqueViolation) as caught:
        load(kv, tmp_path, records(CYCLE, [7, *[None] * (COUNT - 1)]))

    assert "r/00" not in kv and "'r/00' had to be deleted" in caught.value.__notes__[0]


@pytest.mark.filterwarnings("ignore:.*duplicates of an earlier key")
@pytest.mark.parametrize("prefix", ["", "r/"])
def test_a_later_row_replaces_one_that_was_deferred(kv, tmp_path, prefix):
    kv.put_many(dict(records(range(COUNT))))

    load(kv, tmp_path, [*records(SWAPS), *records(range(100, 100 + COUNT))], prefix)

    assert stored(kv) == records(range(100, 100 + COUNT))


@pytest.mark.long
def test_records_that_exceed_one_transaction_together_are_restored(kv, tmp_path, monkeypatch):
    monkeypatch.setattr(deferred_puts, "GROUP_ROWS", 20)
    kv.put_many(dict(records(range(20))))
    wanted = records([number ^ 1 for number in range(20)], text="." * (MIB - 100))

    load(kv, tmp_path, wanted)

    assert stored(kv) == wanted
