"""Scorecard rows for listings and the key directory."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

LISTS = "tests/simulation/test_directory_pages.py::test_"
MESSAGES = "tests/shardkv/protocol/test_list_pages.py::test_"
MODEL = (
    "tests/shardkv/group/server/test_key_directory.py"
    "::test_a_directory_in_use_equals_a_scan_under_migrations_crashes_and_builds[0]"
)
SERVER = "shardkv.group.server.directory_pages"
DIRECTORY = "shardkv.group.statemachine.key_directory"

_ROWS = (
    (
        "CL1", "a leader's listing has no read barrier",
        LISTS + "a_leader_without_a_quorum_does_not_list_from_its_directory",
        Edit("shardkv.group.server.listing", "await server.rsm.read()", "pass"),
    ),
    (
        "CL3", "a page from the directory covers a shard that is not served",
        "tests/shardkv/group/server/test_directory_listing_locks.py"
        "::test_a_listing_of_another_groups_shard_does_not_use_the_directory",
        Edit(SERVER, "if not machine.serves(held.id):", "if False:"),
    ),
    (
        "CL4", "a merged page skips the rows that a group has not sent yet",
        MESSAGES + "a_merged_page_ends_where_a_group_has_more_rows",
        Edit("shardkv.protocol.list_pages", "min(map(keys.index, ends)) + 1", "len(keys)"),
    ),
    (
        "KD1", "the key directory keeps deleted keys", MODEL,
        Edit(DIRECTORY, "rows.delete(key)", "pass"),
    ),
    (
        "KD2", "collecting garbage removes the directory row of a live key",
        "tests/shardkv/group/server/test_key_directory.py"
        "::test_the_garbage_of_a_shard_that_has_returned_leaves_its_live_keys_listed",
        Edit(DIRECTORY, "not _exists(rows, held.data_prefix + key)", "True"),
    ),
    (
        "KD3", "the key directory is read while it has the keys of a shard that has left", MODEL,
        Edit(
            "shardkv.group.statemachine.ownership",
            "self.has_directory and not self._garbage_cursors", "self.has_directory",
        ),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
