"""Tests that a kill or power failure at any point neither loses nor resurrects a large value."""

import asyncio
import os
import shutil
from pathlib import Path
from random import Random
from threading import current_thread
from typing import Final, NamedTuple

import pytest

from raft.disk.large_values.links import RecentValueFiles
from raft.disk.large_values.references import DIRECTORY, REFERENCE_PREFIX
from raft.disk.leveldb import LevelDB, LevelDBOptions
from tests.support.platforms import needs_linux
from tests.support.seeds import some

pytestmark = needs_linux("/proc")

SHORT: Final = LevelDBOptions(large_bytes=100)
ALL: Final = (b"", b"\xff")
Rows = dict[bytes, bytes]


class Copy(NamedTuple):
    """A copy of a database in the state that a crash would leave."""

    path: Path
    trusted: bool
    least: int
    """The copy must hold the rows as of this write or a later one."""
    after: str


class CrashWorkload:
    """Two databases that share files, as on a node, and copies of them taken at random steps."""

    def __init__(self, live: Path, rng: Random, patch: pytest.MonkeyPatch) -> None:
        self.live, self._rng = live, rng
        self.copies: list[Copy] = []
        self.states: dict[str, list[Rows]] = {"log": [{}], "data": [{}]}
        """The contents of each database after each write."""
        self.durable = {"log": 0, "data": 0}
        self._names: dict[int, set[str]] = {}  # each directory's names at its last sync
        self._files: set[int] = set()  # the inodes of synced files
        self._fsync, self._link = os.fsync, os.link
        patch.setattr(os, "fsync", self.fsync)
        patch.setattr(os, "link", self.link)

    def fsync(self, handle: int) -> None:
        place = os.readlink(f"/proc/self/fd/{handle}")
        self._look(f"what was done before {place} was synced")
        self._fsync(handle)
        node = os.fstat(handle).st_ino
        if Path(place).is_dir():
            self._names[node] = {*os.listdir(place)}
        else:
            self._files.add(node)
        self._look(f"{place} was synced")

    def link(self, file: Path, to: Path, **options) -> None:
        self._link(file, to, **options)
        self._look(f"{to} was linked")

    def _look(self, after: str) -> None:
        """Occasionally copy the database that owns this thread. No other thread writes to it."""
        name = current_thread().name.removeprefix("leveldb-")
        if name not in self.states or self._rng.random() > 0.04:
            return
        live, least = self.live / name, self.durable[name]
        copy = self.live.with_name(f"{len(self.copies)}-{name}")
        try:
            shutil.copytree(live, copy)
        except shutil.Error:  # a file was deleted meanwhile
            shutil.rmtree(copy)  # the next copy has the same name
            return
        if self._rng.random() < 0.5 and (live / DIRECTORY).exists():
            after = f"a power cut after {after}"
            names = self._names.get((live / DIRECTORY).stat().st_ino, set())
            for file in (copy / DIRECTORY).iterdir():
                held = live / DIRECTORY / file.name
                if file.name not in names or (
                    held.exists() and held.stat().st_ino not in self._files
                ):
                    file.unlink()
        self.copies.append(Copy(copy, name == "log", least, after))

    async def run(self) -> None:
        """Run from one start to the next. Unflushed writes are lost at the restart."""
        rng, written = self._rng, RecentValueFiles()
        log = LevelDB.open(self.live / "log", SHORT, trust_log=True, written=written)
        data = LevelDB.open(self.live / "data", SHORT, trust_log=False, written=written)
        logs, datas = self.states["log"], self.states["data"]
        datas.append(dict(data.range(*ALL)))
        self.durable["data"] = len(datas) - 1
        for _ in range(30):
            batch = [(b"%02d" % rng.randrange(20), _value(rng)) for _ in range(rng.randint(1, 5))]
            logs.append(_after(logs[-1], batch))
            await log.sync(batch)
            self.durable["log"] = len(logs) - 1
            datas.append(_after(datas[-1], batch))
            data.write(batch)
            if rng.random() < 0.3:
                data.snapshot().close()  # hands buffered rows to LevelDB without a flush
            if rng.random() < 0.3:
                flushed = len(datas) - 1
                await data.flush()
                self.durable["data"] = flushed
        await data.close()
        await log.close()


def _value(rng: Random) -> bytes | None:
    size = rng.choice((5, 99, 150, 700))
    return (
        None
        if rng.random() < 0.3
        else (REFERENCE_PREFIX if rng.random() < 0.1 else b"") + bytes(rng.randbytes(size))
    )


def _after(rows: Rows, batch: list[tuple[bytes, bytes | None]]) -> Rows:
    changed = {**rows, **{key: value for key, value in batch if value is not None}}
    last = dict(batch)
    return {key: value for key, value in changed.items() if last.get(key, value) is not None}


@pytest.mark.parametrize("seed", some(range(12)))
def test_no_crash_loses_a_large_value(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        for name in ("log", "data"):
            await LevelDB.create(tmp_path / "live" / name).close()
        with monkeypatch.context() as patch:
            workload = CrashWorkload(tmp_path / "live", Random(seed), patch)
            for _ in range(2):
                await workload.run()
        assert workload.copies
        for path, trusted, least, after in workload.copies:
            disk = LevelDB.open(path, SHORT, trust_log=trusted)
            rows = dict(disk.range(*ALL))
            assert rows in workload.states[path.name.split("-")[1]][least:], f"after {after}"
            await disk.close()

    asyncio.run(main())
