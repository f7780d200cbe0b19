"""Tests that older replicas produce the same rows and results from a current leader's log.

`tests/processes/test_feature_levels.py` runs complete nodes of these versions.
"""

import subprocess
import sys
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path

import msgpack
import pytest

from raft.disk.overlay import Overlay
from raft.types import GroupId, Index
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from tests.support.cross_group_model import run as over_groups
from tests.support.memory_rows import MemoryRows
from tests.support.migration_model import NSHARDS, World
from tests.support.migration_model import run as moved
from tests.support.transaction_model import run as transacted
from tests.support.versions import FIRST, SECOND, THIRD, version_of

ROOT = Path(__file__).parents[4]
Log = Sequence[Sequence[bytes]]
REPLAY = """
import sys
from hashlib import sha256
sys.path[:0] = [sys.argv[1]]
sys.path.append(sys.argv[2])
import msgpack
try:
    from shardkv.statemachine.store_machine import StoreMachine
except ImportError:
    from shardkv.machine import StoreMachine  # as it was called in the first version
from raft.disk.overlay import Overlay
from tests.support.memory_rows import MemoryRows
assert sys.modules["shardkv"].__file__.startswith(sys.argv[1])
said = []
for gid, nshards, log in msgpack.unpackb(sys.stdin.buffer.read()):
    machine, rows = StoreMachine(gid, nshards), MemoryRows()
    answers = []
    for index, commands in enumerate(log, 1):
        overlay = Overlay(rows)
        answers += [machine.apply(index, command, overlay).encode() for command in commands]
        rows.write(overlay.writes())
    listed = msgpack.packb([sorted(rows.map.items()), answers])
    said.append([len(answers), sha256(listed).hexdigest()])
sys.stdout.buffer.write(msgpack.packb(said))
"""


def replayed(gid: GroupId, log: Log) -> tuple[int, str]:
    machine, rows = StoreMachine(gid, NSHARDS), MemoryRows()
    answers: list[bytes] = []
    for index, commands in enumerate(log, 1):
        overlay = Overlay(rows)
        answers += [machine.apply(Index(index), each, overlay).encode() for each in commands]
        rows.write(overlay.writes())
    listed = msgpack.packb([sorted(rows.map.items()), answers])
    return len(answers), sha256(listed).hexdigest()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "run_model"),
    [
        pytest.param(FIRST, lambda seed: moved(f"older {seed}"), id="the first: writes, and moves"),
        pytest.param(SECOND, transacted, id="the second: transactions of one group, too"),
        pytest.param(THIRD, over_groups, id="the third: transactions over several groups, too"),
    ],
)
def test_an_older_replica_has_the_same_rows_and_gives_the_same_answers(
    version: str, run_model: Callable[[int], World], tmp_path: Path
) -> None:
    logs = [
        (gid, [[encode(command) for command in commands] for commands in group.log])
        for seed in range(3)
        for gid, group in run_model(seed).groups.items()
    ]
    version_of(version, tmp_path)

    asked = [sys.executable, "-P", "-c", REPLAY, str(tmp_path), str(ROOT)]
    given = msgpack.packb([(gid, NSHARDS, log) for gid, log in logs])
    found = subprocess.run(asked, input=given, stdout=subprocess.PIPE, check=True).stdout

    assert [tuple(each) for each in msgpack.unpackb(found)] == [replayed(*log) for log in logs]
    assert sum(len(log) for _, log in logs) > 1000
