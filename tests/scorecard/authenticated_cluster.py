"""Scorecard rows for auditing, bootstrap and recovery of a cluster with authentication."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests


def rows() -> list[Row]:
    return [
        Row("P13", "an endpoint blocks until the audit line is written",
            Edit("shardkv.process.log_writer", "            self._enqueue(line)\n",
                 "            self._sink.write(line)\n"), ("test",),
            tests("tests/shardkv/node/auth/test_audit.py::test_blocked_audit_file_does_not_block_callers")),
        Row("P14", "`ctl recover` reverts to the survivor's user table",
            Edit("shardkv.cluster.recovery.recover_group",
                 "known if known.version > stored.version else stored", "stored"), ("test",),
            tests("tests/simulation/test_recover.py::"
                  "test_removed_user_stays_removed_after_controller_recovery"
                  "[at once]")),
        Row("P15", "`admin_password_file` requires no login until the user table exists",
            Edit("shardkv.node.auth.access_feed",
                 "if not self.awaits_users:", "if True:"), ("test",),
            tests("tests/shardkv/node/auth/test_access_feed.py::"
                  "test_cluster_bootstrapped_with_auth_is_never_open")),
    ]  # fmt: skip
