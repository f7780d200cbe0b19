"""Scorecard rows for listings and the key index."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

LISTS = "tests/simulation/test_indexed_pages.py::test_"
MESSAGES = "tests/shardkv/protocol/test_list_pages.py::test_"
MODEL = (
    "tests/shardkv/group/server/test_key_index.py"
    "::test_results_equal_the_model_within_one_memory_limit[2]"
)
SERVER, INDEX = "shardkv.group.server.indexed_pages", "shardkv.group.server.key_index.index"

_ROWS = (
    (
        "CL1", "a leader's listing has no read barrier",
        LISTS + "a_leader_without_a_quorum_does_not_list_from_its_index",
        Edit("shardkv.group.server.listing", "await server.rsm.read()", "pass"),
    ),
    (
        "CL3", "a page from the index covers a shard that is not served",
        LISTS + "the_index_does_not_answer_for_a_shard_of_another_group",
        Edit(SERVER, "if not machine.serves(shard):", "if False:"),
    ),
    (
        "CL4", "a merged page skips the rows that a group has not sent yet",
        MESSAGES + "a_merged_page_ends_where_a_group_has_more_rows",
        Edit("shardkv.protocol.list_pages", "min(map(keys.index, ends)) + 1", "len(keys)"),
    ),
    (
        "KI1", "the key index ignores deletes", MODEL,
        Edit(INDEX, "pages.update(key, value is not None)", "pages.update(key, True)"),
    ),
    (
        "KI2", "the key index ignores writes during its scan", MODEL,
        Edit(INDEX, "elif scan is not None:", "elif False:"),
    ),
    (
        "KI3", "the key index survives a change of the served shards", MODEL,
        Edit(INDEX, "may_change_shards = True", "pass"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
