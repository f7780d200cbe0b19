"""Rescues of stores whose tables are damaged. No outdated row may pass as current."""

import shutil
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

import shardkv
from raft.errors import DataUnusable
from shardkv.common.routing import SlotRouting
from shardkv.rescue.report import Reason, Report
from shardkv.rescue.run import rescue
from tests.support.rescues import (
    crash_image,
    fingerprints,
    flip_bit,
    flush,
    lost_in,
    rows_in,
    rows_of,
    value_of,
)

pytestmark = pytest.mark.long

SHARDS = 4
KEYS = [f"key/{number:04}" for number in range(1200)]
FIRST, SECOND = ({key: value_of(f"{key} {turn}", 80) for key in KEYS} for turn in (1, 2))


class Layered(NamedTuple):
    """A store whose newer tables and log overwrite and delete keys of its older tables."""

    path: Path
    rows: dict[str, tuple[bytes, int]]
    with_ttl: set[str]


@pytest.fixture(scope="module")
def layered(tmp_path_factory: pytest.TempPathFactory) -> Layered:
    live = tmp_path_factory.mktemp("layered") / "live"
    with shardkv.open(live, shards=SHARDS) as kv:
        kv.put_many(FIRST)
    flush(live, trims_log=True)
    with shardkv.open(live) as kv:
        kv.put_many({key: SECOND[key] for key in KEYS[0::4]}, ttl=5000)
        kv.delete_many(KEYS[1::4])
    flush(live, trims_log=True)
    with shardkv.open(live) as kv:
        kv.put_many(dict.fromkeys(KEYS[2::40], "logged"))
        for key in KEYS[3::200]:
            kv.append(key, "logged")
        return Layered(crash_image(live, live.with_name("old")), rows_in(kv), set(KEYS[0::4]))


def is_in_range(report: Report, key: str, *, ttls: bool = False) -> bool:
    name = key.encode()
    return any(
        each.start <= name and (each.end is None or name < each.end)
        for each in report.ranges
        if each.shard == SlotRouting(SHARDS)(name) and each.is_only_ttls == ttls
    )


def assert_honest(layered: Layered, new: Path, report: Report) -> dict[str, tuple[bytes, int]]:
    """Check that every rescued key is current, and that the report covers every other key."""
    lost = lost_in(new)
    with shardkv.open(new) as kv:
        found = rows_in(kv)
        for key in layered.with_ttl & found.keys():
            assert kv.remaining(key) is not None or is_in_range(report, key, ttls=True), key
        assert kv.put("key/new", "") > max(version for _, version in layered.rows.values())
    for key, (value, version) in found.items():
        assert key in layered.rows, f"{key} was deleted"
        assert value == layered.rows[key][0] and version >= layered.rows[key][1], key
    missing = layered.rows.keys() - found.keys()
    assert [key for key in missing if key not in lost and not is_in_range(report, key)] == []
    return found


def test_a_damaged_block_does_not_uncover_older_values_or_deleted_keys(
    layered: Layered, tmp_path: Path
) -> None:
    old, new = shutil.copytree(layered.path, tmp_path / "old"), tmp_path / "new"
    flip_bit(old / "data", SECOND["key/0600"], "*.ldb")
    before = fingerprints(old)

    report = rescue(old, new)

    found, lost = assert_honest(layered, new, report), lost_in(new)
    assert lost["key/0600"] is Reason.DAMAGED_TABLE and is_in_range(report, "key/0600")
    assert lost.keys() & set(KEYS[1::4]), "the block also had tombstones"
    assert len(found) > 0.9 * len(layered.rows)
    assert fingerprints(old) == before


def test_keys_that_newer_tables_hold_survive_damage_to_an_older_one(
    layered: Layered, tmp_path: Path
) -> None:
    old, new = shutil.copytree(layered.path, tmp_path / "old"), tmp_path / "new"
    flip_bit(old / "data", FIRST["key/0600"], "*.ldb")

    report = rescue(old, new)

    assert is_in_range(report, "key/0600")
    assert assert_honest(layered, new, report)["key/0600"] == layered.rows["key/0600"]


def test_uncertain_values_are_copied_on_request_and_still_listed(
    layered: Layered, tmp_path: Path
) -> None:
    old, new = shutil.copytree(layered.path, tmp_path / "old"), tmp_path / "new"
    flip_bit(old / "data", SECOND["key/0600"], "*.ldb")

    rescue(old, new, keeps_uncertain=True)

    assert rows_of(new)["key/0600"][0] == FIRST["key/0600"]
    assert lost_in(new)["key/0600"] is Reason.DAMAGED_TABLE


@pytest.mark.parametrize("seed", range(40))
def test_the_report_covers_all_that_random_damage_to_a_table_takes(
    seed: int, layered: Layered, tmp_path: Path
) -> None:
    old, new, rng = shutil.copytree(layered.path, tmp_path / "old"), tmp_path / "new", Random(seed)
    table = rng.choice(sorted((old / "data").glob("*.ldb")))
    content = bytearray(table.read_bytes())
    if seed % 4 == 0:
        table.unlink()
    else:
        content[0 if seed % 4 == 1 else rng.randrange(len(content))] ^= 1
        table.write_bytes(content)

    assert_honest(layered, new, rescue(old, new))


def test_a_log_with_the_whole_history_replaces_lost_tables(tmp_path: Path) -> None:
    old = tmp_path / "old"
    with shardkv.open(old, shards=SHARDS) as kv:
        kv.put_many({key: FIRST[key] for key in KEYS[:30]})  # `close` keeps so short a log.
        expected = rows_in(kv)
    flush(old, trims_log=False)
    for table in (old / "data").glob("*.ldb"):
        table.unlink()

    assert rescue(old, tmp_path / "new").is_complete
    assert rows_of(tmp_path / "new") == expected


def test_a_lost_manifest_fails_the_rescue_and_leaves_nothing(
    layered: Layered, tmp_path: Path
) -> None:
    old = shutil.copytree(layered.path, tmp_path / "old")
    next((old / "data").glob("MANIFEST-*")).unlink()

    with pytest.raises(DataUnusable, match=r"MANIFEST-\d+: file is missing. Nothing was rescued"):
        rescue(old, tmp_path / "new")

    assert list(tmp_path.iterdir()) == [old]


@pytest.mark.parametrize("database", ["log", "data"])
@pytest.mark.parametrize("step", [16, 1])
def test_a_damaged_byte_of_a_manifest_is_named(database: str, step: int, tmp_path: Path) -> None:
    """Only that of the data may fail the rescue."""
    with shardkv.open(tmp_path / "store", shards=1) as kv:
        kv.put_many({key: FIRST[key] for key in KEYS[:20]})
        expected = rows_in(kv)
    flush(tmp_path / "store", trims_log=True)
    (manifest,) = (tmp_path / "store" / database).glob("MANIFEST-*")
    intact = manifest.read_bytes()
    for at in range(10 % step, len(intact), step):
        manifest.write_bytes(intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :])
        try:
            report = rescue(tmp_path / "store", tmp_path / f"{at}")
        except DataUnusable as error:
            assert database == "data" and str(manifest) in str(error), (at, error)
        else:
            assert report.is_complete or str(manifest) in "".join(report.losses), (at, report)
            assert rows_of(tmp_path / f"{at}") == expected, at


def test_a_rejected_range_check_does_not_pass_because_its_key_is_lost(tmp_path: Path) -> None:
    live, new = tmp_path / "live", tmp_path / "new"
    with shardkv.open(live, shards=SHARDS) as kv:
        kv.put_many(FIRST)
    flush(live, trims_log=True)
    with shardkv.open(live) as kv:
        with pytest.raises(shardkv.CheckFailed):
            kv.txn([shardkv.Range("key/0600")], [shardkv.Put("phantom", "")])
        old = crash_image(live, tmp_path / "old")
    flip_bit(old / "data", FIRST["key/0600"], "*.ldb")

    rescue(old, new)

    assert "phantom" not in rows_of(new)
    assert lost_in(new)["phantom"] is Reason.UNDECIDED_WRITE
