"""Scorecard rows for embedded stores that are shared or promoted to a cluster."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

SHARED = "tests/shardkv/node/test_shared_store_rules.py"
PROMOTED = "tests/shardkv/node/test_promotion_rules.py"
NODE = "shardkv.node.embedded"
CLIENT = "shardkv.node.shared.client"

_ROWS = (
    (
        "SH1",
        "a shared store's node expires its clients' sessions at startup",
        SHARED,
        Edit(NODE, "if not storage.is_shared:", "if True:"),
    ),
    (
        "SH2",
        "a mistyped directory endpoint creates a store",
        SHARED,
        Edit(CLIENT, "self._may_create = may_create", "self._may_create = True"),
    ),
    (
        "SH3",
        "a reconnecting client replaces a lost store with an empty one",
        SHARED,
        Edit(CLIENT, "self._may_create = False", "pass"),
    ),
    (
        "SH4",
        "a directory that lists other nodes opens as a store",
        f"{PROMOTED}::test_open_names_the_nodes_of_the_cluster",
        Edit(NODE, "promotion.check_not_in_cluster(directory)", "pass"),
    ),
    (
        "SH5",
        "a directory whose Raft log names another member opens as a store",
        f"{PROMOTED}::test_open_refuses_a_store_whose_log_names_another_member",
        Edit(NODE, "promotion.check_sole_member(directory, databases.log_store)", "pass"),
    ),
)


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
