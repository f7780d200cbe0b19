"""Scorecard rows for embedded stores that are shared, promoted to a cluster or rolled back."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

SHARED = "tests/shardkv/node/test_shared_store_rules.py"
PROMOTED = "tests/shardkv/node/test_promotion_rules.py"
ROLLBACK = "tests/simulation/test_rollback.py"
NODE = "shardkv.embedded.single_node"
CLIENT = "shardkv.embedded.shared.client"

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
    (
        "RB1",
        "clients that share a session number after a rollback also share sequence numbers",
        f"{ROLLBACK}::test_old_and_new_clients_stay_apart_after_a_rollback",
        Edit("raft.types", "return rng.randrange(2**16, 2**31)", "return 1"),
    ),
    (
        "RB2",
        "a client keeps a session that a rollback has given to another",
        f"{ROLLBACK}::test_old_and_new_clients_stay_apart_after_a_rollback",
        Edit(
            "shardkv.client.engine.operations",
            "_SESSION_EXPIRED if result == _SEQUENCE_STALE else result",
            "result",
        ),
    ),
)


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
