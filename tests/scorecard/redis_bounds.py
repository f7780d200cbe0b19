"""Scorecard rows for the Redis gateway's client limits and the completeness of its scans."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

GATEWAY = "tests/shardkv/redis/test_gateway.py::"
BOUNDS = "tests/shardkv/redis/test_bounds.py::"
SCAN = GATEWAY + "test_scan_resumed_at_another_gateway_misses_no_key"

_ROWS = (
    (
        "Q10", "a script can access `python`",
        Edit("shardkv.redis.commands.lua", "xpcall]])", "xpcall python]])"),
        "tests/shardkv/redis/test_scripts.py::test_sandbox_exposes_no_escape_route",
    ),
    (
        "Q12", "a string offset is not limited",
        Edit("shardkv.redis.commands.strings", "    check_size(offset + len(part))\n", ""),
        BOUNDS + "test_extreme_missing_or_non_numeric_arguments_are_handled",
    ),
    (
        "Q13", "an unknown scan cursor returns 0",
        Edit(
            "shardkv.redis.keyspace_commands",
            '        after = self._cursors.get(cursor, b"")',
            '        if cursor and cursor not in self._cursors:\n            return [b"0", []]\n'
            '        after = self._cursors.get(cursor, b"")',
        ),
        SCAN,
    ),
    (
        "Q30", "all gateways number their cursors from 1",
        Edit("shardkv.redis.keyspace_commands", "self._last = rng.randrange(2**52)",
            "self._last = 0"),
        SCAN,
    ),
    (
        "Q31", "requests are read without limit from a client that reads no replies",
        Edit(
            "shardkv.redis.dispatcher",
            "while self.task is None and not flow.is_write_paused:",
            "while self.task is None:",
        ),
        GATEWAY + "test_client_that_does_not_read_gets_backpressure",
    ),
)  # fmt: skip


def rows() -> list[Row]:
    return [Row(id_, what, edit, ("test",), tests(test)) for id_, what, edit, test in _ROWS]
