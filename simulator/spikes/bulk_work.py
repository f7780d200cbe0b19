"""Bulk operations during a spike, which may wait but must not fail (O9)."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from unittest.mock import patch

from shardkv.errors import ShardKVError
from shardkv.store.async_store import AsyncStore
from simulator.store_invariants import StoreInvariants

ROWS: Final = 400
VALUE: Final = "v" * 100
START_SECONDS: Final = 1.0
"""How long the spike has lasted when the operations start."""


class BulkWork:
    """One client that runs four bulk operations at once, with their default timeouts."""

    def __init__(self, clerk: AsyncStore, oracle: StoreInvariants) -> None:
        self.failures: list[str] = []
        self._clerk = clerk
        self._oracle = oracle

    async def prepare(self) -> None:
        """Write the keys to export and to delete."""
        await self._clerk.put_many(_rows("export/") | _rows("delete/"))

    async def run(self, seconds: float) -> None:
        """Run the operations, and record those that fail or take longer than `seconds`."""
        await asyncio.sleep(START_SECONDS)
        with TemporaryDirectory() as directory, patch.object(asyncio, "to_thread", _run_inline):
            jobs = {
                "put_many": self._put_many(),
                "import": self._import(Path(directory, "import.jsonl")),
                "export": self._export(Path(directory, "export.jsonl")),
                "delete_prefix": self._delete(),
            }
            await asyncio.gather(*[self._watch(name, job, seconds) for name, job in jobs.items()])

    async def _watch(self, name: str, job: Awaitable[int], seconds: float) -> None:
        try:
            rows = await asyncio.wait_for(job, seconds - START_SECONDS)
        except (ShardKVError, TimeoutError) as error:
            self.failures.append(f"{name}: {type(error).__name__}")
        else:
            if rows != ROWS:
                self.failures.append(f"{name}: {rows} of {ROWS} rows")

    async def _put_many(self) -> int:
        await self._clerk.put_many(_rows("put/"))
        return self._count_stored("put/")

    async def _import(self, path: Path) -> int:
        _write_rows(path)
        await self._clerk.import_file(path, "import/")
        return self._count_stored("import/")

    async def _export(self, path: Path) -> int:
        await self._clerk.export_file(path, "export/")
        return _count_rows(path)

    async def _delete(self) -> int:
        await self._clerk.delete_prefix("delete/")
        return ROWS - self._count_stored("delete/")

    def _count_stored(self, prefix: str) -> int:
        values = [self._oracle.states(key.encode())[-1].value for key in _rows(prefix)]
        return values.count(VALUE.encode())


async def _run_inline(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Replace the thread in which a client reads or writes a file. A simulation has no threads."""
    return function(*arguments, **options)


def _rows(prefix: str) -> dict[str, str]:
    return {f"{prefix}{number}": VALUE for number in range(ROWS)}


def _write_rows(path: Path) -> None:
    lines = [json.dumps({"key": key, "value": value}) + "\n" for key, value in _rows("").items()]
    path.write_text("".join(lines), encoding="utf-8")


def _count_rows(path: Path) -> int:
    return path.read_text(encoding="utf-8").count(VALUE)
