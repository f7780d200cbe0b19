"""Tests that random logs of old commands replay as they did in the versions that first had them.

`tests/formats/test_logs.py` covers the commands whose meaning depends on the feature level.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from shardkv.common.types import LOCKED, Answer, Code
from shardkv.protocol.command_codec import encode
from tests.support.cross_group_model import run as over_groups
from tests.support.log_replay import replay, replay_in
from tests.support.migration_model import NSHARDS, World
from tests.support.migration_model import run as moved
from tests.support.transaction_model import run as transacted
from tests.support.versions import FIRST, SECOND, THIRD

pytestmark = pytest.mark.long

OLD_LOCKED = Answer(Code.SEQUENCE_OVER_WINDOW, (0,)).encode()
"""The answer of releases up to 0.9.0 for a locked key. No row ever records it."""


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
        (gid, NSHARDS, [[encode(command) for command in commands] for commands in group.log])
        for seed in range(3)
        for gid, group in run_model(seed).groups.items()
    ]

    older = [
        [[LOCKED.encode() if each == OLD_LOCKED else each for each in answers], rows]
        for answers, rows in replay_in(version, tmp_path, logs)
    ]
    assert older == [replay(*log) for log in logs]
    assert sum(len(log) for _, _, log in logs) > 1000
