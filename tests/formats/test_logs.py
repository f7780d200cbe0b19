"""Tests that commands whose meaning depends on the feature level replay as they first did.

`make_logs.py` shows the commands, and the release that recorded each log.
"""

import json

import pytest

from tests.formats.make_logs import GID, LOGS, NSHARDS
from tests.support.log_replay import replay

GOLDEN = json.loads(LOGS.read_text())


@pytest.mark.parametrize("name", GOLDEN)
def test_a_golden_log_replays_to_the_recorded_results_and_rows(name):
    golden = GOLDEN[name]

    answers, rows = replay(GID, NSHARDS, [[bytes.fromhex(each)] for each in golden["commands"]])

    assert [answer.hex() for answer in answers] == golden["results"]
    assert {key.hex(): row.hex() for key, row in rows.items()} == golden["rows"]
