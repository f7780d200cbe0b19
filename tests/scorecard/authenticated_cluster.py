"""Scorecard rows for auditing, bootstrap and recovery of a cluster with authentication."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests


def rows() -> list[Row]:
    return [
        Row("P13", "an endpoint blocks until the audit line is written",
            Edit("shardkv.process.log_writer", "            self._add(line)\n",
                 "            self._sink.write(line)\n"), ("test",),
            tests("tests/shardkv/node/auth/test_audit.py::test_a_disk_that_takes_nothing_holds_nobody_up")),
        Row("P14", "`ctl recover` reverts to the survivor's user table",
            Edit("shardkv.recovery.recover_group",
                 "heard if heard.version > kept.version else kept", "kept"), ("test",),
            tests("tests/simulation/test_recover.py::"
                  "test_who_was_removed_stays_out_when_the_controller_goes_on_without_that"
                  "[at once]")),
        Row("P15", "`admin_password_file` requires no login until the user table exists",
            Edit("shardkv.node.auth.access_feed",
                 "self._born_protected\n                and self._access is None",
                 "False and self._access is None"), ("test",),
            tests("tests/shardkv/node/auth/test_access_feed.py::"
                  "test_a_cluster_that_is_to_be_born_protected_is_never_open")),
    ]  # fmt: skip
