"""Generates this release's golden history: `python -m tests.formats.make_history`.

Run this once for each release that adds a command or changes the segment format, and keep the files
of earlier releases. Every point is compared with the simulator's reference model first.
"""

import asyncio
import hashlib
import json
import tarfile
import tempfile
from pathlib import Path

from labrpc.sim.loop import run
from raft.disk.memory import MemoryDisk
from shardkv.cluster.backup.history.replay import Replay
from shardkv.cluster.backup.history.times import format_time
from shardkv.common.types import Put
from shardkv.common.version import __version__
from simulator.memory_backups import keys_of
from tests.formats.make import fill
from tests.support.backup_runs import quiet_cluster, turmoil
from tests.support.following import History

HERE = Path(__file__).parent


async def digests_of(history: History) -> dict[str, dict[str, str]]:
    """Return, for each point, a hash of every group's state and of the extracted keys."""
    found = {}
    for series in history.series:
        replay = Replay(history.target, series, MemoryDisk())
        async for segment in replay.run(len(series.segments)):
            states = {
                f"group {gid}": [tuple(digest) for digest in group.digests()]
                for gid, group in sorted(replay.groups.items())
            }
            settled = [rows for gid, rows in replay.settled(segment.header).items() if gid]
            states["keys"] = sorted((key, *row) for key, row in keys_of(settled).items())
            found[format_time(segment.name.time)] = {
                name: hashlib.sha256(repr(state).encode()).hexdigest()[:16]
                for name, state in states.items()
            }
    return found


async def record(directory: Path) -> dict[str, dict[str, str]]:
    async with quiet_cluster("golden") as scene:
        history, kv = History(directory, scene.cluster), scene.kv
        await asyncio.sleep(3)  # The groups reach the newest feature level.
        async with history.following(scene.access()):
            await history.next_point()
            await fill(kv, "logged")
            await kv.put("expires", "soon", ttl=1)
            await kv.put("once", "only", idempotency_key="request 1")
            await kv.txn([], [Put(f"large/{number}", "") for number in range(600)])
            await kv.delete_prefix("large/")
            async with kv.lock("job") as held, held.files.open("file", "wb") as file:
                await file.write(bytes(40_000))
            async with turmoil(scene, faults=("kill",)):
                await asyncio.sleep(4)
            await history.next_point()
    await history.check_every_point()
    return await digests_of(history)


def main() -> None:
    with tempfile.TemporaryDirectory() as temporary:
        digests = run(record(Path(temporary) / "history"), seed="golden")
        with tarfile.open(HERE / f"history-{__version__}.tar.gz", "x:gz") as tar:
            tar.add(Path(temporary) / "history", "history", filter=_anonymous)
    (HERE / f"history-{__version__}.json").write_text(json.dumps(digests, indent=1) + "\n")


def _anonymous(info: tarfile.TarInfo) -> tarfile.TarInfo:
    info.uid = info.gid = info.mtime = 0
    info.uname = info.gname = ""
    return info


if __name__ == "__main__":
    main()
