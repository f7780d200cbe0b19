"""Rescues of stores with indexes. They are built again, and logged commands depend on them."""

import json
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

import shardkv
from shardkv import Put
from shardkv.common.routing import SlotRouting
from shardkv.rescue.report import Reason
from shardkv.rescue.run import rescue
from tests.support.rescues import crash_image, flip_bit, flush, lost_in, rows_in, rows_of

pytestmark = pytest.mark.long

SHARDS = 2


class Indexed(NamedTuple):
    path: Path
    rows: dict[str, tuple[bytes, int]]


def record(number: int, email: int | None = None, size: int = 40) -> dict:
    text = Random(number).randbytes(size).hex()
    email = number if email is None else email
    return {"email": email, "team": number % 50, "tags": ["All", number % 2], "text": text}


@pytest.fixture(scope="module")
def indexed(tmp_path_factory: pytest.TempPathFactory) -> Indexed:
    """Return a store whose log has each kind of command that depends on an index."""
    live = tmp_path_factory.mktemp("indexed") / "live"
    with shardkv.open(live, shards=SHARDS) as kv:
        users = kv.view("user/")
        users.put_many({str(n): record(n) for n in range(400)})
        users["large"] = record(1000, size=100_000)
        users.create_index("email", unique=True)
        users.create_index("team")
        users.create_index("tags[]", ignore_case=True)
        users.create_index("gone")
    flush(live, trims_log=True)
    with shardkv.open(live) as kv:
        users = kv.view("user/")

        def count_team(t) -> None:
            t["team size"] = str(len([*users.within(t).where(team=7)]))

        for n in range(0, 400, 20):
            same_email = json.dumps(record(n + 1, email=n))
            kv.txn([], [Put(f"user/{n}", same_email), Put(f"beside/{n}", "")])
            with suppress(shardkv.UniqueViolation):
                users[f"duplicate{n}"] = record(n)
            with suppress(shardkv.NotIndexable):
                users[f"misfit{n}"] = record(3000 + n) | {"team": []}
        kv.txn([], [Put("user/large", json.dumps(record(1000))), Put("beside/large", "")])
        users["new"] = record(2000)
        kv.transact(count_team)
        users.drop_index("gone")
        users.create_index("text")
        kv.put("last", "")
        return Indexed(crash_image(live, live.with_name("old")), rows_in(kv))


def check(indexed: Indexed, old: Path, new: Path):
    """Rescue a store, and check that it has only current keys and reports all others."""
    report = rescue(old, new)
    lost = lost_in(new)
    with shardkv.open(new) as kv:
        found = rows_in(kv)
        users = kv.view("user/")
        assert {state for *_, state in users.indexes()} == {"ready"}
        with pytest.raises(shardkv.UniqueViolation):
            users["duplicate"] = next(iter(users.values()))
        assert len([*users.where(email__gte=0)]) == kv.count("user/")
        assert len([*users.where(team__gte=0)]) == kv.count("user/")
        assert len([*users.where(tags__contains="ALL")]) == kv.count("user/")
    assert report.keys == len(found) and not [key for key in lost if "shardkv" in key]
    for key, (value, version) in found.items():
        assert value == indexed.rows[key][0] and version >= indexed.rows[key][1], key
    for key in indexed.rows.keys() - found.keys() - lost.keys():
        name = key.encode()
        ranges = [each for each in report.ranges if each.shard == SlotRouting(SHARDS)(name)]
        assert any(each.start <= name < (each.end or b"\xff") for each in ranges), key
    return report


def test_the_new_store_has_the_indexes(indexed: Indexed, tmp_path: Path) -> None:
    report = check(indexed, indexed.path, tmp_path / "new")

    assert report.is_complete and rows_of(tmp_path / "new") == indexed.rows
    with shardkv.open(tmp_path / "new") as kv:
        assert sorted(index[:2] for index in kv.view("user/").indexes()) == [
            (("email",), True),
            (("tags[]",), False),
            (("team",), False),
            (("text",), False),
        ]


@dataclass
class Member:
    email: str
    team: int


def test_revived_records_that_break_an_index_are_reported(tmp_path: Path) -> None:
    """A damaged table hides that Ada was deleted before Bob took her address."""
    old, new = tmp_path / "old", tmp_path / "new"
    with shardkv.open(old, shards=1) as kv:
        kv.view("user/")["ada"] = {"email": "taken", "team": "none"}
    flush(old, trims_log=True)
    first_tables = {*(old / "data").glob("*.ldb")}
    with shardkv.open(old) as kv:
        kv.delete("user/ada")
    flush(old, trims_log=True)
    (delete,) = {*(old / "data").glob("*.ldb")} - first_tables
    with shardkv.open(old) as kv:
        kv.view("user/", Member).create_index("email", unique=True)
        kv.view("user/", Member).create_index("team")
        kv.view("user/", Member)["bob"] = Member("taken", 1)
    flush(old, trims_log=True)
    delete.write_bytes(b"")

    report = rescue(old, new, keeps_uncertain=True)

    losses = "\n".join(report.losses)
    assert re.search(r"create_index\('email', unique=True\).*user/ada", losses), losses
    assert "create_index('team'): a rescued record does not fit" in losses
    with shardkv.open(new) as kv:
        users = kv.view("user/", Member)
        with pytest.raises(shardkv.UniqueViolation):
            users["eve"] = Member("taken", 2)
        del users["ada"]
        users.create_index("email", unique=True)
        users.create_index("team")
        assert [*users.where(team=1).keys()] == ["bob"]


def damaged(indexed: Indexed, tmp_path: Path, text: bytes, pattern: str = "*.ldb") -> Path:
    old = shutil.copytree(indexed.path, tmp_path / "old")
    flip_bit(old / "data", text, pattern)
    return old


def test_a_write_is_listed_if_its_unique_check_needed_a_lost_record(
    indexed: Indexed, tmp_path: Path
) -> None:
    old = damaged(indexed, tmp_path, record(200)["text"].encode())

    check(indexed, old, tmp_path / "new")

    lost = lost_in(tmp_path / "new")
    assert lost["beside/200"] is lost["team size"] is Reason.UNDECIDED_WRITE


def test_a_large_record_is_replaced_even_if_its_old_value_is_lost(
    indexed: Indexed, tmp_path: Path
) -> None:
    old = damaged(indexed, tmp_path, record(1000, size=100_000)["text"].encode(), "*/*")

    check(indexed, old, tmp_path / "new")

    assert {"user/large", "beside/large"} <= rows_of(tmp_path / "new").keys()


def test_damage_that_takes_only_entries_loses_nothing(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "old", shards=1) as kv:
        kv.view("user/").put_many({f"{n:03}": {"rank": f"{n:03} of all"} for n in range(400)})
        kv.view("user/").create_index("rank")
    flush(tmp_path / "old", trims_log=True)
    flip_bit(tmp_path / "old" / "data", b" of all\x00201\x00{", "*.ldb")

    report = rescue(tmp_path / "old", tmp_path / "new")

    assert report.is_complete and report.keys == 400


def test_a_lost_catalog_lets_no_rejected_duplicate_in(indexed: Indexed, tmp_path: Path) -> None:
    old = damaged(indexed, tmp_path, b"\xa5email\xc3\xa5ready")

    check(indexed, old, tmp_path / "new")

    assert any(key.startswith("duplicate", 5) for key in lost_in(tmp_path / "new"))


def with_misfits(tmp_path: Path, shards: int) -> tuple[Path, dict]:
    """Return a store whose log has fitting writes and rejected misfits, with its rows."""
    with shardkv.open(tmp_path / "live", shards=shards) as kv:
        kv.put_many({f"user/{n}": json.dumps(record(n)) for n in range(400)})
        kv.view("user/").create_index("team")
    flush(tmp_path / "live", trims_log=True)
    with shardkv.open(tmp_path / "live") as kv:
        kv.put("other", "")  # A second table then has the applied index, which a replay needs.
    flush(tmp_path / "live", trims_log=True)
    with shardkv.open(tmp_path / "live") as kv:
        for n in range(8):
            kv.put(f"user/fits{n}", json.dumps(record(n)))
            kv.put(f"user/text{n}", "no record")
            with pytest.raises(shardkv.NotIndexable):
                kv.put(f"user/put{n}", '{"team": []}')
            with pytest.raises(shardkv.NotIndexable):
                kv.append(f"user/text{n}x", "{")
        return crash_image(tmp_path / "live", tmp_path / "old"), rows_in(kv)


@pytest.mark.parametrize("shards", [1, 2], ids=["its only copy", "one of its copies"])
def test_a_lost_catalog_lets_no_rejected_misfit_in(shards: int, tmp_path: Path) -> None:
    old, rows = with_misfits(tmp_path, shards)
    flip_bit(old / "data", b"\xa4team\xc2\xa5ready", "*.ldb")

    report = rescue(old, tmp_path / "new")

    assert ("indexes of 'user/' is lost" in "".join(report.losses)) == (shards == 1)
    found, lost = rows_of(tmp_path / "new"), lost_in(tmp_path / "new")
    assert found.keys() <= rows.keys()
    assert any(key.startswith("user/put") for key in lost)
    if shards > 1:  # The other copy shows that these were accepted.
        assert {key for key in rows if key.startswith(("user/text", "user/fits"))} <= found.keys()


def test_a_misfit_is_listed_if_the_feature_level_is_lost(tmp_path: Path) -> None:
    """Below level 9 the shard would have accepted it, so the key must not just be missing."""
    old, rows = with_misfits(tmp_path, 1)
    table = max((old / "data").glob("*.ldb"), key=lambda file: file.stat().st_size)
    content = bytearray(table.read_bytes())
    content[8] ^= 1  # The first block has the group's configuration.
    table.write_bytes(content)

    rescue(old, tmp_path / "new")

    assert rows_of(tmp_path / "new").keys() <= rows.keys()
    assert lost_in(tmp_path / "new")["user/put0"] is Reason.UNDECIDED_WRITE


@pytest.mark.parametrize("seed", range(40))
def test_the_report_covers_random_damage(seed: int, indexed: Indexed, tmp_path: Path) -> None:
    old, rng = shutil.copytree(indexed.path, tmp_path / "old"), Random(seed)
    table = max((old / "data").glob("*.ldb"), key=lambda file: file.stat().st_size)
    content = bytearray(table.read_bytes())
    for _ in range(3):
        content[rng.randrange(len(content) * 9 // 10)] ^= 1
    table.write_bytes(content)

    check(indexed, old, tmp_path / "new")
