"""Tests that the table of automatic deletions and the scorecard agree."""

import re
from pathlib import Path

from tests.scorecard import deletions
from tests.scorecard.table import rows

PAGE = Path(__file__).with_name("deletions.md")


def test_every_deletion_cites_scorecard_rows_that_exist() -> None:
    _, _, *lines = re.findall(r"(?m)^\|(.*)\|$", PAGE.read_text())
    cells = [[cell.strip() for cell in line.split("|")] for line in lines]
    cited = {id_ for _, module, ids in cells if module for id_ in ids.split(", ")}

    assert cited - {row.id for row in rows()} == set()
    assert {row.id for row in deletions.rows()} - cited == set()
