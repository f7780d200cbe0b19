"""Tests the step that brings a data directory to the current format when it is opened."""

import asyncio
import re
from zlib import crc32

import msgpack
import pytest

from labrpc.sim.loop import run
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.leveldb_binding import binding
from raft.disk.memory import MemoryDisk
from raft.disk.records import APPLICATION, IDENTITY_KEY, NodeIdentity, encode_identity
from raft.errors import DataUnusable
from shardkv.datadir import node_directory
from shardkv.datadir.row_check import CHECKED_FILE
from shardkv.node.hinted_handoff.rows import encode_hints, load_hints
from shardkv.node.hinted_handoff.writes import Hint, KeyHints
from shardkv.protocol.commands import NO_BASE, BaseVersion
from shardkv.upgrade import splits
from shardkv.upgrade.directory import remove_second_links, upgrade_log

IDENTITY = NodeIdentity(bytes(range(16)), "n1")
GOLDEN = {
    False: bytes.fromhex("0b1172123392c410000102030405060708090a0b0c0d0e0fa26e31"),
    True: bytes.fromhex("7da8eabc3492c410000102030405060708090a0b0c0d0e0fa26e31"),
}
"""The current identity records, by whether the cluster has users. Release 0.9.0 reads both."""


def format_1(value, version=0, sibling=b"", dedup_id=None, later=()):
    body = msgpack.packb([1, value, version, sibling, dedup_id, later, 7])
    return crc32(body).to_bytes(4) + body


class CountingDisk(MemoryDisk):
    syncs = 0

    def sync(self, batch):
        self.syncs += 1
        return super().sync(batch)


async def old_log(marker, hints=None):
    disk = CountingDisk()
    rows = [(APPLICATION + key, row) for key, row in (hints or {}).items()]
    await disk.sync([(IDENTITY_KEY, encode_identity(IDENTITY, marker)), *rows])
    disk.syncs = 0
    return disk


@pytest.mark.parametrize("flags", [0, 0x10, 0x20, 0x30])
@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_every_old_marker_becomes_a_current_one_that_still_records_users(number, flags):
    async def main():
        disk = await old_log(number | flags)
        await upgrade_log(disk)
        assert disk.get(IDENTITY_KEY) == GOLDEN[number == 4]

    run(main())


@pytest.mark.parametrize("marker", [0x35, 0x40])
def test_a_newer_directory_is_refused_and_unchanged(marker):
    async def main():
        disk = await old_log(marker, {b"key": format_1(b"tea")})
        with pytest.raises(DataUnusable, match="newer version"):
            await upgrade_log(disk)
        assert disk.syncs == 0

    run(main())


@pytest.mark.parametrize("marker", [2, 0x33])
def test_hints_are_converted_in_one_batch_and_only_once(marker):
    current = KeyHints(head=Hint(b"milk", BaseVersion(3, 4)))
    damaged = format_1(b"salt").replace(b"salt", b"silt")
    hints = {
        b"current": encode_hints(current),
        b"damaged": damaged,
        b"put": format_1(b"tea", 5, dedup_id=(3, 9), later=[None]),
        b"sibling update": format_1(b"a", 5, b"12345678", (3, 9), [b"b"]),
    }

    async def main():
        disk = await old_log(marker, hints)
        await upgrade_log(disk)
        await upgrade_log(disk)

        assert disk.syncs == 1
        assert disk.get(APPLICATION + b"damaged") == damaged
        head = Hint(b"tea", BaseVersion(5), is_plain=True)
        later = head._replace(value=None)
        assert dict(load_hints(disk)) == {
            b"current": current,
            b"damaged": None,
            b"put": KeyHints(head=head, dedup_id=(3, 9), later=later, since_ms=7),
            b"sibling update": KeyHints(head=Hint(b"b", NO_BASE), since_ms=7),
        }

    run(main())


@pytest.fixture
def node(tmp_path):
    node_directory.create(tmp_path / "n1", cluster=IDENTITY.cluster, settings={"node": "n1"})
    return tmp_path / "n1"


def test_opening_a_directory_upgrades_its_log(node):
    async def main():
        disk = LevelDB.open(node / "log", LOG_OPTIONS, trust_log=True)
        await disk.sync(
            [(IDENTITY_KEY, encode_identity(IDENTITY, 4)), (APPLICATION + b"k", format_1(b"tea"))]
        )
        await disk.close()

        databases = await node_directory.open_databases(node, IDENTITY)
        try:
            assert databases.log_disk.get(IDENTITY_KEY) == GOLDEN[True]
            assert databases.log_store.has_users
            assert [hints.head.value for _, hints in load_hints(databases.log_disk)] == [b"tea"]
        finally:
            await databases.close()

    asyncio.run(main())


def test_splits_are_sought_again_only_after_another_program_has_opened_the_data(node, monkeypatch):
    searches = []
    monkeypatch.setattr(splits, "find_splits", lambda version: searches.append(version) or set())

    async def open_and_close():
        await (await node_directory.open_databases(node, IDENTITY)).close()

    def search_count():
        searches.clear()
        asyncio.run(open_and_close())
        return len(searches)

    checked = node / "data" / CHECKED_FILE
    assert [search_count(), search_count()] == [1, 0]
    assert re.fullmatch(r"MANIFEST-\d{6} [0-9a-f]{8}\n", checked.read_text())
    binding().open_database(str(node / "data")).close()
    assert [search_count(), search_count()] == [1, 0]
    checked.unlink()
    assert [search_count(), search_count()] == [1, 0]


def test_a_second_link_is_removed_only_if_the_database_has_the_same_file(tmp_path):
    links = tmp_path / "second-links"
    links.mkdir()
    for name in ("000001.ldb", "000002.ldb"):
        (tmp_path / name).write_text(name)
    (links / "000001.ldb.11.link").hardlink_to(tmp_path / "000001.ldb")
    others = {"000002.ldb.12.link", "000003.ldb.13.link", "notes"}
    for name in others:
        (links / name).write_text("the only copy")

    remove_second_links(tmp_path)

    assert {link.name for link in links.iterdir()} == others
    assert (tmp_path / "000001.ldb").read_text() == "000001.ldb"
