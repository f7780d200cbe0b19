"""Scorecard rows for the rules that keep blocked puts from starving a shard's transactions."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

TESTS = "tests/simulation/test_blocked_puts.py"
SESSIONS = "shardkv.client.engine.operation"
ENGINE = "shardkv.client.engine.operations"

_ROWS = (
    (
        "BP1",
        "blocked puts fill the sessions that were opened for transactions",
        TESTS,
        Edit(SESSIONS, "session.engine is engine or session is self._sessions[0]", "True"),
    ),
    (
        "BP2",
        "the sessions of blocked puts count toward the limit for transactions",
        TESTS,
        Edit(SESSIONS, "if self._count_sessions(engine) <", "if len(self._sessions) <"),
    ),
    (
        "BP3",
        "a transaction waits for a sequence number whenever a put does",
        TESTS,
        Edit(ENGINE, "if self not in sessions.waiting and", "if not sessions.waiting and"),
    ),
)


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
