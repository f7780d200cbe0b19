"""Generates the golden files for the current formats: `python -m tests.formats.make`.

Run this once for each new format, which gets its own numbered files. The files of older formats are
kept permanently, because those formats must remain readable. New kinds of encoded values are
appended to the list, and existing entries are never replaced. (To change an unreleased format
deliberately, delete its files first.)

`store-1` was written by commit 88dc3d6, and `store-2` by 5dfdf60, which supported transactions.
`store-3-large` was written by 5e3ae49, which stored large values in tables; `store-4` stores them
in separate files. The groups in `store-5` have applied commands of format 4, and those in `store-6`
are at feature level 5. `store-7` is at level 6 and has applied range deletes.
`store-8` is at level 7, and its range deletes have format 7. `store-9` has batch files in both
databases. `store-10` is at level 8, has applied range checks, and has indexes in every state.
`store-11` is at level 9, and has applied commits of format 9. `store-12` is at the same level,
and has catalogs of format 2 and rejected misfits. `store-13` has raised versions, leases and
downtime. `store-14` has a key directory, and has applied wide range checks and removals.
"""

import asyncio
import hashlib
import json
import os
import shutil
import tarfile
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from shardkv.client.txn.optimistic import Transaction
from shardkv.common.transactions import Add, Range, Version
from shardkv.common.types import KEEP, Append, Delete, Put
from shardkv.embedded.single_node import open_store
from shardkv.errors import CheckFailed, NotIndexable
from shardkv.store.async_store import AsyncStore
from tests.formats.samples import samples

HERE = Path(__file__).parent
SHARDS = 4
NUMBER = 14
"""The format number of the directory that the current version writes."""
YEARS = 9 * 365 * 86_400.0
INDEXED = ("ready", "building", "dropped")
RECORDS = {f"{at:03}": {"email": f"{at}@example.org", "team": at % 7} for at in range(100)}
RECORDS["large"] = {"email": "large@example.org", "team": 3, "notes": "." * 3000}
"""The records of each indexed prefix. The large one has reverse rows."""
MISFITS = {"missing": "{}", "wrong kind": '{"year": "1960"}', "cut off": '{"year": 1960'}
"""Values that the index of `Book` rejects."""


@dataclass
class Book:
    year: int
    language: str = "en"


async def fill(clerk: AsyncStore, name: str) -> dict[str, tuple[str, int]]:
    """Write keys of every kind, and return each one's value hash and version (0 if deleted)."""
    held: dict[str, tuple[str, int]] = {}

    async def note(key: bytes) -> None:
        row = await clerk.get_row(key)
        value = "" if row.value is None else hashlib.sha256(row.value).hexdigest()
        held[key.hex()] = (value, row.version)

    for number in range(20):
        key = f"{name}/{number}".encode()
        await clerk.put(key, b"value %d" % number)
        if number % 3 == 0:
            await clerk.append(key, b", appended")
        if number % 5 == 0:
            await clerk.delete(key)
        if number % 10 == 0:
            await clerk.put(key, b"made anew", if_version=0)
        await note(key)
    shapes = {
        b"\x00\xff": b"binary",
        name.encode() + b"/empty": b"",
        name.encode() + b"/{tag}/large": bytes(range(256)) * 100,
        name.encode() + b"/file": bytes(range(256)) * 1_000,
    }
    for key, value in shapes.items():
        await clerk.put(key, value)
        await note(key)
    counter, both, gone, ends = (f"{name}/{kind}" for kind in ("counter", "both", "gone", "ends"))
    await clerk.add(counter, 41)
    await clerk.txn(
        [Version(counter)],
        [Add(counter), Put(both, "x"), Append(both, "y"), Put(gone, ""), Delete(gone)],
    )
    await clerk.put(ends, "in some years", ttl=YEARS)
    await clerk.append(ends, ", still", ttl=KEEP)
    ranged = [f"{name}/range/{number}" for number in range(10)]
    await clerk.put_many(dict.fromkeys(ranged, "in a range"))
    await clerk.delete_range(ranged[2], ranged[8])
    rows = await clerk.snapshot(prefix=f"{name}/range/")
    seen = Range(f"{name}/range/", {key: row.version for key, row in rows.items()})
    await clerk.txn([seen, Range(f"{name}/none/")], [Put(ranged[5], "after a range check")])
    with suppress(CheckFailed):
        await clerk.txn([seen], [Put(ranged[6], "after a phantom")])
    await clerk.delete_many([ranged[0], ranged[3], ranged[9]])

    async def count_range(t: Transaction) -> None:
        t.put(ranged[4], str(len(await t.list(f"{name}/range/"))))

    await clerk.transact(count_range)
    documents = [f"{name}/document/{number}" for number in range(100)]
    for keys in (documents, documents, documents[10:]):  # The first batch only sets the marker.
        await asyncio.gather(*(clerk.put(key, key * 200) for key in keys))
        await asyncio.sleep(0.2)
    for text in (counter, both, gone, ends, *ranged, *documents):
        await note(text.encode())
    return held


class Interrupted(Exception):
    """Ends a build or a cleanup after its first steps."""


def interrupt(examined: int) -> None:
    raise Interrupted


async def put_once(clerk: AsyncStore, name: str) -> int:
    """Give a record a new unique value with an idempotency key, which takes format 9."""
    record = '{"email": "once@example.org"}'
    return await clerk.put(f"{name}/ready/once", record, idempotency_key=name)


async def add_indexes(clerk: AsyncStore, name: str) -> None:
    """Leave a ready unique index, an unfinished build and an unfinished cleanup."""
    ready, building, dropped = (clerk.view(f"{name}/{kind}/", "json") for kind in INDEXED)
    for view in (ready, building, dropped):
        await view.put_many(RECORDS)
    await ready.create_index("email", unique=True)
    await ready.put("new", {"email": "new@example.org"})
    await put_once(clerk, name)
    await dropped.create_index("email", unique=True)
    with suppress(Interrupted):
        await dropped.drop_index("email", unique=True, progress=interrupt)
    with suppress(Interrupted):
        await building.create_index("team", "email", progress=interrupt)


async def add_misfits(clerk: AsyncStore, name: str) -> None:
    """Leave an index with definitions, and a rejection of each command that can write a misfit."""
    prefix = f"{name}/books/"
    await clerk.view(prefix, Book).create_index("language", "year")
    await clerk.put(prefix + "dune", '{"year": 1965}')
    for key, value in MISFITS.items():
        for write in (
            clerk.put(prefix + key, value),
            clerk.batch([Put(prefix + key, value)]),
            clerk.txn([], [Put(prefix + key, value, ttl=YEARS), Put(prefix + "beside", "")]),
            clerk.append(prefix + "dune", value, idempotency_key=key),
        ):
            with suppress(NotIndexable):
                await write


async def add_downtime(clerk: AsyncStore, name: str) -> None:
    """Leave a lease in a shard that has counted downtime."""
    key = f"{name}/lease"
    await clerk.renew({key: await clerk.put(key, "", ttl=YEARS)})
    time.sleep(1)  # noqa: ASYNC251 - the store must miss a tick
    await clerk.get(key)


async def make(directory: Path) -> dict[str, tuple[str, int]]:
    """Create a store with half its data in tables behind a compacted log, and half in the log.

    It is a copy of an open store, so the next start must apply the end of the log again.
    """
    live = directory.with_name("live")
    async with open_store(live, shards=SHARDS) as clerk:
        held = await fill(clerk, "cut")
        await add_indexes(clerk, "cut")
        await add_misfits(clerk, "cut")
        await add_downtime(clerk, "cut")
        await clerk.compact()
    async with open_store(live) as clerk:
        held |= await fill(clerk, "logged")
        await add_indexes(clerk, "logged")
        await add_misfits(clerk, "logged")
        await add_downtime(clerk, "logged")
        shutil.copytree(live, directory)
    return held


def add_samples(listed: Path) -> None:
    known = listed.read_text().splitlines() if listed.exists() else []
    names = {line.rpartition(": ")[0] for line in known}
    new = [f"{name}: {raw.hex()}" for name, (raw, _, _) in samples().items() if name not in names]
    listed.write_text("\n".join([*known, *new]) + "\n")


def main() -> None:
    add_samples(HERE / "bytes-1.txt")
    archive = HERE / f"store-{NUMBER}.tar.gz"
    if archive.exists():
        return
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary) / "store"
        held = asyncio.run(make(directory))
        for left in ("node.log", "LOCK", "log/LOG.old", "data/LOG.old", "log/LOG", "data/LOG"):
            (directory / left).unlink(missing_ok=True)
        with tarfile.open(archive, "w:gz", dereference=True) as tar:  # store links as files
            for path in sorted(directory.rglob("*")):
                info = tar.gettarinfo(path, arcname=os.fspath(path.relative_to(temporary)))
                info.uid = info.gid = info.mtime = 0
                info.uname = info.gname = ""
                with path.open("rb") if path.is_file() else open(os.devnull, "rb") as file:
                    tar.addfile(info, file if path.is_file() else None)
    listed = {"shards": SHARDS, "keys": held}
    (HERE / f"store-{NUMBER}.json").write_text(json.dumps(listed, indent=1) + "\n")


if __name__ == "__main__":
    main()
