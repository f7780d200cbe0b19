"""Scorecard rows for the rotation of the node secret."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

TESTS = "tests/shardkv/process/test_accepted_secret.py"

_ROWS = (
    (
        "NS1",
        "the `.accepted` file is always read from the data directory",
        TESTS,
        Edit(
            "shardkv.datadir.node_secret", "{secret_file or directory / FILE}", "{directory / FILE}"
        ),
    ),
    (
        "NS2",
        "a node ignores the `.accepted` file beside `node_secret_file`",
        TESTS,
        Edit(
            "shardkv.process.node_auth",
            "read_accepted, directory, config.node_secret_file)",
            "read_accepted, directory)",
        ),
    ),
)


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
