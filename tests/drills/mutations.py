"""Mutations of the steps around a disaster, which the recovery drills must catch."""

from typing import Final, NamedTuple

import pytest

from tests.drills.model import (
    BAD_STOP,
    DEAD_END,
    OLD_VERSION,
    SILENT_FOLLOWER,
    STUCK_FOLLOWER,
    WRONG_DATA,
)
from tests.scorecard.edits import Edit

_CATALOG: Final = "shardkv.cluster.backup.history.catalog"
_ERRORS: Final = "shardkv.cluster.backup.history.errors"
_FOLLOWER: Final = "shardkv.cluster.backup.history.follower"
_CONTINUE_COPIES: Final = Edit(_FOLLOWER, " and s.name.endswith(self._env.tag.hex())", "")


class Mutation(NamedTuple):
    id: str
    what: str
    plan: str  # in `tests/drills/plans/`: a generated drill that found the mutation, shrunk
    rule: str
    edits: list[Edit]

    def breaks(self, patch: pytest.MonkeyPatch) -> None:
        for edit in self.edits:
            edit(patch)


MUTATIONS: Final = (
    Mutation("DR1", "`extract` takes the newest point of an unrelated cluster",
             "empty-cluster", WRONG_DATA,
             [Edit(_CATALOG, "len(newest) > 1", "False")]),
    Mutation("DR2", "a continuous backup takes a replaced cluster for an outage",
             "replaced-cluster", STUCK_FOLLOWER,
             [Edit(_ERRORS, "Rejected,), 4,", "Rejected,), 0,")]),
    Mutation("DR3", "a continuous backup retries with credentials that were rotated",
             "rotated-credentials", STUCK_FOLLOWER,
             [Edit(_ERRORS, "(PermissionError,), 1,", "(PermissionError,), 0,")]),
    Mutation("DR4", "a continuous backup does not report a target that hangs",
             "hung-target", SILENT_FOLLOWER,
             [Edit("shardkv.cluster.backup.history.series_writer", "SLOW_SECONDS: Final = 15.0",
                   "SLOW_SECONDS: Final = 1e6")]),
    Mutation("DR5", "a restored cluster does not raise its versions",
             "restore-after-recovery", OLD_VERSION,
             [Edit("shardkv.group.server.version_raiser",
                   "return bool(self._served())", "return False"),
              Edit("shardkv.cluster.backup.restore", "manifest.config + CONFIGS_SKIPPED", "0")]),
    Mutation("DR6", "`backup list` omits a second delete of the same prefix",
             "second-delete", WRONG_DATA,
             [Edit(_CATALOG, "if is_repeat or ", "if ")]),
    Mutation("DR7", "SIGTERM ends a continuous backup without a last point",
             "stopped-follower", BAD_STOP,
             [Edit(_FOLLOWER, "self._next_point, self._next_series = self._loop.time(), math.inf",
                   "return self.current.last_point or 0")]),
    Mutation("DR8", "`import --if-absent` brings back a merged sibling",
             "merged-sibling", WRONG_DATA,
             [Edit("shardkv.transfer.row_import", "[Version(original, 0)]", "[]")]),
    Mutation("DR9", "two backups continue copies of one series, which are read as one chain",
             "merged-copies", DEAD_END,
             [_CONTINUE_COPIES,
              Edit(_CATALOG, "in _branches(target, series, names)", "in [names]")]),
)  # fmt: skip
