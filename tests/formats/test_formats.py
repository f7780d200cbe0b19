"""Tests that every format remains readable, using golden files that are never modified.

- `bytes-N.txt` holds one value of every stored or transmitted type. The current code must produce
  the same bytes. Any difference is a new format, which needs a new number, new golden files
  (`python -m tests.formats.make`) and code that still reads the old formats.
- `store-N.tar.gz` holds a complete node directory: WAL, data store, promise file and settings.
"""

import asyncio
import hashlib
import json
import tarfile
from pathlib import Path
from typing import Any, get_args

import pytest

from raft.core.messages import AnyMessage
from shardctrler import commands as controller
from shardkv.client.indexes.catalogs import list_rows
from shardkv.client.internals import internals_of
from shardkv.embedded.single_node import GROUP, open_node, open_store
from shardkv.errors import NotIndexable, UniqueViolation
from shardkv.group.statemachine.epochs import CLOCK_MICROSECONDS_MIN
from shardkv.group.statemachine.key_directory import directory_row, is_data_key
from shardkv.group.statemachine.rows import DIRECTORY, GENERATIONS
from shardkv.protocol import commands as store
from shardkv.protocol.indexes import ENTRY, GUARD, PROGRESS, REVERSE, row_head
from tests.formats.make import INDEXED, MISFITS, RECORDS, YEARS, Book, put_once
from tests.formats.samples import (
    CONTROLLER,
    DOWNTIME,
    FORMAT_8,
    HINTED,
    IDLE_NOTES,
    MESSAGES,
    NO_LONGER_WRITTEN,
    OWNED,
    RANGES,
    STORE,
    samples,
)

HERE = Path(__file__).parent
SAMPLES = samples()
COMMANDS = (*STORE, OWNED, *HINTED, *RANGES, *FORMAT_8.values(), *DOWNTIME, IDLE_NOTES)
KEPT = {
    name: bytes.fromhex(raw)
    for listed in sorted(HERE.glob("bytes-*.txt"))
    for name, _, raw in (line.rpartition(": ") for line in listed.read_text().splitlines())
}


@pytest.mark.parametrize("name", list(SAMPLES))
def test_encoding_matches_the_golden_samples(name: str) -> None:
    raw, _, _ = SAMPLES[name]

    assert name in KEPT, "new sample type; run python -m tests.formats.make"
    assert raw.hex() == KEPT[name].hex()


@pytest.mark.parametrize("name", list(KEPT))
def test_golden_samples_decode(name: str) -> None:
    read, value = NO_LONGER_WRITTEN.get(name) or SAMPLES[name][1:]

    assert read(KEPT[name]) == value


@pytest.mark.parametrize(
    ("union", "sampled"),
    [
        (store.Command, [type(command) for command in COMMANDS]),
        (controller.Command, [type(command) for command in CONTROLLER]),
        (
            controller.Change,
            [type(c.change) for c in CONTROLLER if isinstance(c, controller.Request)],
        ),
        (AnyMessage, [type(message) for message in MESSAGES]),
    ],
    ids=["the store's commands", "the controller's", "its changes", "messages of Raft"],
)
def test_every_command_and_message_type_has_a_golden_sample(
    union: Any, sampled: list[type]
) -> None:
    assert set(get_args(union)) - set(sampled) == set()


@pytest.mark.long_except("store-1.tar.gz", "store-4.tar.gz", "store-9.tar.gz")
@pytest.mark.parametrize("archive", sorted(HERE.glob("store-*.tar.gz")), ids=lambda path: path.name)
def test_golden_data_directory_opens_and_accepts_writes(archive: Path, tmp_path: Path) -> None:
    """Half of the data is in tables behind a compacted log, and half in the log.

    Versions continue.
    """
    listed = json.loads(archive.with_name(archive.name.replace(".tar.gz", ".json")).read_text())
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path)
    cut = sorted(path.name for path in (tmp_path / "store").rglob("*.ldb"))
    assert cut, "the golden store must contain a table"

    async def check() -> None:
        appended = {}
        async with open_store(tmp_path / "store", shards=listed["shards"]) as clerk:
            for key, (value, version) in listed["keys"].items():
                row = await clerk.get_row(bytes.fromhex(key))
                held = "" if row.value is None else hashlib.sha256(row.value).hexdigest()
                assert (held, row.version) == (value, version), bytes.fromhex(key)
                if version:
                    appended[key] = await clerk.append(bytes.fromhex(key), b"!")
                    assert appended[key] > version
        async with open_store(tmp_path / "store") as clerk:
            for key in listed["keys"]:
                row = await clerk.get_row(bytes.fromhex(key))
                assert row.version == appended.get(key, 0)

    asyncio.run(check())


@pytest.mark.long
@pytest.mark.parametrize("archive", sorted(HERE.glob("store-*.tar.gz")), ids=lambda path: path.name)
def test_golden_data_directory_gets_a_key_directory(archive: Path, tmp_path: Path) -> None:
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path)

    async def check() -> None:
        async with open_node(tmp_path / "store") as node:
            server = node.assembly.groups[GROUP].server
            while server.replica.collect_garbage(7):
                pass
            rows = server.replica.store.reader
            expected = [
                directory_row(*row) for row in rows.range(*GENERATIONS) if is_data_key(row[0])
            ]
            assert server.machine.is_directory_exact
            assert list(rows.range(*DIRECTORY)) == sorted(expected) != []

    asyncio.run(check())


def test_golden_leases_and_raised_versions_are_read(tmp_path: Path) -> None:
    with tarfile.open(HERE / "store-13.tar.gz") as tar:
        tar.extractall(tmp_path)

    async def check() -> None:
        async with open_node(tmp_path / "store") as node:
            server = node.assembly.groups[GROUP].server
            for key in (b"cut/lease", b"logged/lease"):
                held = server.machine.shards[server.routing(key)]
                _, entry = server.machine.row_with_ttl(server.replica.store.reader, held.id, key)
                assert entry.is_lease and entry.ttl == YEARS * 1000
                assert held.ttls.downtime > 0 and held.raised_at > CLOCK_MICROSECONDS_MIN

    asyncio.run(check())


@pytest.mark.long
@pytest.mark.parametrize("archive", ["store-10.tar.gz", "store-12.tar.gz"])
def test_golden_indexes_are_enforced_and_their_unfinished_work_continues(
    archive: str, tmp_path: Path
) -> None:
    with tarfile.open(HERE / archive) as tar:
        tar.extractall(tmp_path)

    async def check(clerk: Any, name: str) -> None:
        async def count(kind: bytes, state: str) -> int:
            head = row_head(kind, f"{name}/{state}/".encode())
            rows = list_rows(internals_of(clerk), head, None, values=False)
            return len([row async for row in rows])

        ready, building, dropped = (clerk.view(f"{name}/{kind}/", "json") for kind in INDEXED)
        for email in ("7@example.org", "large@example.org", "new@example.org"):
            with pytest.raises(UniqueViolation):
                await ready.put("other", {"email": email})
        assert await count(REVERSE, "ready") == 1
        await ready.delete("large")
        assert await ready.where(email="large@example.org").first() is None
        assert await count(REVERSE, "ready") == 0

        assert await count(PROGRESS, "building")
        assert [index.state for index in await building.indexes()] == ["building"]
        await building.create_index("team", "email")
        expected = {key: record for key, record in RECORDS.items() if record["team"] == 3}
        assert {key: record async for key, record in building.where(team=3)} == expected

        assert await count(PROGRESS, "dropped")
        assert not await dropped.drop_index("email", unique=True)
        assert not any([await count(kind, "dropped") for kind in (ENTRY, GUARD, PROGRESS, REVERSE)])

    async def check_both() -> None:
        async with open_store(tmp_path / "store") as clerk:
            await check(clerk, "cut")
            await check(clerk, "logged")

    asyncio.run(check_both())


def test_golden_commits_of_format_9_are_not_applied_again(tmp_path: Path) -> None:
    with tarfile.open(HERE / "store-11.tar.gz") as tar:
        tar.extractall(tmp_path)

    async def check() -> None:
        async with open_store(tmp_path / "store") as clerk:
            for name in ("cut", "logged"):
                row = await clerk.get_row(f"{name}/ready/once")
                assert await put_once(clerk, name) == row.version

    asyncio.run(check())


@pytest.mark.long
def test_golden_misfits_stay_rejected_and_their_index_keeps_its_definitions(tmp_path: Path) -> None:
    with tarfile.open(HERE / "store-12.tar.gz") as tar:
        tar.extractall(tmp_path)

    async def check() -> None:
        async with open_store(tmp_path / "store") as clerk:
            for prefix in ("logged/books/", "cut/books/"):
                rows = {row.key: row.value async for row in clerk.list(prefix, values=True)}
                assert rows == {f"{prefix}dune".encode(): b'{"year": 1965}'}
                query = clerk.view(prefix, Book).where(language="en", year__gt=1960)
                assert await query.first() == ("dune", Book(1965))
                for key, value in MISFITS.items():
                    with pytest.raises(NotIndexable):
                        await clerk.put(prefix + key, value)

    asyncio.run(check())
