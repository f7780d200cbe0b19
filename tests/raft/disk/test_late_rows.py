"""Tests for lazily encoded session rows ("late rows" in `raft/ports.py`) on real LevelDB."""

import asyncio
from pathlib import Path

from raft.disk.data_store import ReplicaData
from raft.disk.leveldb import LevelDB
from raft.host.sessions import RecordedResult, SequenceCheck, SessionTable, digest
from raft.types import EntryId, GroupId, Index, Membership, Term

GROUP = GroupId(1)
COMMANDS = [digest(b"command", b"%d" % number) for number in range(40)]


class Command:
    """A command that provides its digest only on demand."""

    def __init__(self, number: int) -> None:
        self._number = number

    @property
    def digest(self) -> bytes:
        return COMMANDS[self._number]


def apply(data: ReplicaData, table: SessionTable, seq: int) -> None:
    """Apply an entry with one command, committing its effect and session in one batch."""
    rows = data.overlay()
    assert table.check(rows, 1, seq, max(1, seq - 4), Command(seq)) is SequenceCheck.FRESH
    rows.put(b"last", b"%d" % seq)
    table.record(rows, 1, seq, max(1, seq - 4), Command(seq), b"answer %d" % seq)
    data.commit(rows.writes(), EntryId(Index(seq + 1), Term(1)), None)


def test_session_rows_persist_atomically_with_command_effects(tmp_path: Path) -> None:
    """Whatever is applied after a flush starts, a crash leaves the state at an entry boundary. The
    session answers a command that took effect, and treats the next one as new."""

    async def live() -> None:
        disk = LevelDB.create(tmp_path / "db")
        data, table = ReplicaData(disk, GROUP), SessionTable(b"t")
        data.bind_incarnation(1, Membership())
        rows = data.overlay()
        assert table.open(rows) == 1
        data.commit(rows.writes(), EntryId(Index(1), Term(1)), None)
        for seq in range(1, 20):
            apply(data, table, seq)
        flushed = asyncio.create_task(data.flush())
        await asyncio.sleep(0)  # the flush has started and excludes later writes
        for seq in range(20, 40):
            apply(data, table, seq)
        assert await flushed == 20
        capture = disk.snapshot()
        key = data._prefix + table._key(1)
        assert capture.get(key) == disk.get(key) == data.get(table._key(1))
        capture.close()
        await disk.close()

    async def live_again() -> None:
        disk = LevelDB.open(tmp_path / "db", trust_log=False)
        data, table = ReplicaData(disk, GROUP), SessionTable(b"t")
        last = data.applied.index - 1
        assert data.get(b"last") == b"%d" % last and 19 <= last < 40
        assert table.check(data, 1, last, 1, Command(last)) == RecordedResult(b"answer %d" % last)
        assert table.check(data, 1, last, 1, Command(0)) is SequenceCheck.REUSED
        assert table.check(data, 1, last + 1, 1, Command(0)) is SequenceCheck.FRESH
        await disk.close()

    asyncio.run(live())
    asyncio.run(live_again())
