"""The front end for continuous backups: it makes, extracts, reads and restores points."""

import asyncio
import warnings
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from labrpc.transport import Address
from raft.disk.memory import MemoryDisk
from raft.types import GroupId
from shardkv.cluster.backup import files
from shardkv.cluster.backup.cluster import ClusterAccess
from shardkv.cluster.backup.create import ConsistentCut
from shardkv.cluster.backup.history import replay
from shardkv.cluster.backup.history.follower import Follower
from shardkv.cluster.backup.history.times import format_time
from shardkv.cluster.backup.reader import BackupReader
from shardkv.protocol.hinted_handoff import original_of
from shardkv.redis.commands.table import COMMANDS
from shardkv.redis.data import replies
from shardkv.redis.data.rows import ReadRow, Rows
from shardkv.store.async_store import AsyncStore
from shardkv.util.rate_limit import RateLimit
from simulator.cluster import SimCluster
from simulator.restores import serve_admin
from tests.robustness.backup_model import SIBLINGS, BackedUp
from tests.robustness.frontends.python_client import ClientState
from tests.robustness.frontends.replies import SIBLING, decode, encode, file_content
from tests.robustness.model import DATABASE_1, ENCODED, FILE
from tests.robustness.redis_model import read_all
from tests.support.following import History
from tests.support.redis_cluster import _parsed

EVERY_SECONDS: Final = 0.001
"""The follower takes steps only during a `point` call, and a point is due at each of them."""
RETRY_SECONDS: Final = 0.01


class Extracted(NamedTuple):
    directory: Path
    cut: ConsistentCut

    def chunks(self) -> dict[GroupId, list[bytes]]:
        groups = files.read_manifest(self.directory).groups
        return {GroupId(one.gid): list(files.read_chunks(self.directory, one)) for one in groups}


class ContinuousBackup:
    """The follower of one cluster. It starts with the first point."""

    def __init__(self, cluster: SimCluster, directory: Path) -> None:
        self._cluster, self._history = cluster, History(directory, cluster)
        self._history.clock_rate = 1000  # Two points cannot have the same second.
        self._follower: Follower | None = None
        self._served: set[tuple[str, int]] = set()

    async def _start(self) -> Follower:
        self._transport = self._cluster.network.transport(Address("follower"))
        self._clerk, self._controller = self._cluster.client()
        access = ClusterAccess(self._transport, self._controller, RateLimit(1e9))
        self._follower = self._history.follower(access, EVERY_SECONDS)
        await self._follower.start(resume=False)
        return self._follower

    async def close(self) -> None:
        if self._follower is not None:
            await self._follower.aclose()
            for each in (self._clerk, self._controller, self._transport):
                await each.close()

    async def extract_new_point(self, directory: Path) -> Extracted:
        """Make a point, and turn it into a backup as `shardkv backup extract` does."""
        self._serve_restarted_nodes()
        follower = self._follower or await self._start()
        before = follower.current.last_point
        await follower.step()
        while follower.current.last_point == before:
            await asyncio.sleep(RETRY_SECONDS)
            self._serve_restarted_nodes()
            await follower.step()
        point, writer = self._history.points[-1], files.BackupWriter(directory)
        try:
            cut, header = await replay.extract(self._history.target, point, MemoryDisk(), writer)
            writer.finish(cut, cluster=bytes.fromhex(header.cluster), made=format_time(point.time))
        except BaseException:
            writer.abandon()
            raise
        return Extracted(directory, cut)

    def _serve_restarted_nodes(self) -> None:
        for node in self._cluster.nodes.values():
            if (node.name, node.starts) not in self._served and serve_admin(self._cluster, node):
                self._served.add((node.name, node.starts))


class Backups:
    """The calls of `backup_model.py`.

    Args:
        points: The extracted points of this cluster and earlier ones, by number.
        replace_cluster: Continues on a new cluster that is restored from a point.
    """

    def __init__(
        self,
        kv: AsyncStore,
        state: ClientState,
        backup: ContinuousBackup,
        points: dict[int, Extracted],
        replace_cluster: Callable[[Extracted], Awaitable[None]],
    ) -> None:
        self._kv, self._state, self._backup = kv, state, backup
        self._points, self._replace_cluster = points, replace_cluster

    async def point(self, number: int) -> dict[str, Any]:
        directory = self._state.directory / f"point-{number}"
        self._points[number] = await self._backup.extract_new_point(directory)
        with BackupReader(directory) as backup:
            return await _read_everything(backup)

    async def restore_to_point(self, number: int) -> None:
        await self._replace_cluster(self._points[number])

    async def restore_prefix(self, number: int, prefix: str, keep_ttl: bool) -> None:
        self._state.exports += 1
        path = self._state.directory / f"{self._state.exports}.native"
        with BackupReader(self._points[number].directory) as backup:
            await self._state.export_native(backup, prefix, path, keep_ttl)
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            await self._kv.import_file(path / "keys.jsonl", if_absent=True)


async def _read_everything(backup: BackupReader) -> dict[str, Any]:
    rows = {row.key: row async for row in backup._internals.list_for_export(b"")}
    stored = {name: ReadRow(row.value, row.version, None) for name, row in rows.items()}
    found: dict[str, Any] = {SIBLINGS: set()}
    async for row in backup.list(b"", values=True):
        if SIBLING.fullmatch(key := row.key.decode("latin-1")):
            found[SIBLINGS].add(decode(key, original_of(row.key)))
            continue
        kind, content = "string", decode(key, row.value)
        if content == FILE:
            async with backup.files.open(row.key) as file:
                kind, content = "file", file_content(await file.read())
        elif content == ENCODED:
            kind = _run_redis_command(stored, "TYPE", key)
            content = _run_redis_command(stored, *read_all(key, kind))
        _, version, ttl = await backup.read_with_ttl(row.key)
        found[key] = BackedUp(kind, content, ttl, version)
    return found


def _run_redis_command(stored: dict[bytes, ReadRow], name: str, key: str, *options: str) -> Any:
    """Return the reply that a gateway would give if the store held these rows."""
    rows = Rows(stored, 0.0)
    rows.db = int(key.startswith(DATABASE_1))
    arguments = [encode(word) for word in (key.removeprefix(DATABASE_1), *options)]
    reply = replies.encode(COMMANDS[name.lower()].run(rows, arguments))
    return _parsed(reply.decode("latin-1"), 0)[0]
