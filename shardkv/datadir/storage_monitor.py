"""Checks that the files of a node's open databases are still where startup will look."""

import asyncio

from raft import file_checks
from raft.disk.leveldb import LevelDB
from raft.disk.preallocation import newest_wal
from raft.disk.records import REJOIN_ADVICE


class StorageMonitor:
    """Reports damage to the files of open databases."""

    def __init__(self, log_disk: LevelDB, data_disk: LevelDB) -> None:
        self._paths = log_disk.path, data_disk.path
        self.alarms: tuple[str, ...] = ()
        self.warnings: tuple[str, ...] = ()

    async def restart_problems(self) -> list[str]:
        missing = await asyncio.to_thread(self._find_missing)
        self.alarms = tuple(f"{name} is missing. {REJOIN_ADVICE}" for name in missing)
        return list(self.alarms)

    def _find_missing(self) -> list[str]:
        files = [path / "CURRENT" for path in self._paths]
        missing = [str(file) for file in files if not file_checks.is_file(file)]
        if newest_wal(self._paths[0]) is None:
            missing.append(f"the WAL in {self._paths[0]}")
        return missing
