"""Scorecard rows for keeping internal rows out of bulk operations, and for fenced commands."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

KEYS = "test_internal_keys.py::test_"
BULK = KEYS + "every_interface_spares_rows_that_sort_into_a_range"
RACE = KEYS + "a_collection_that_appears_during_the_cleanup_keeps_its_segments"

_ROWS = (
    (
        "I01", "a range delete takes internal rows", BULK,
        "group.statemachine.range_delete", "has_ttl) is not RowKind.USER:", "has_ttl) is None:",
    ),
    (
        "I02", "a segment's name is taken as proof", BULK,
        "protocol.internal_keys", "if redis_segments.is_segment_value(value)", "if True",
    ),
    (
        "I03", "a home without a checksum is taken for a user's key", BULK,
        "protocol.internal_keys", "name) else RowKind.UNDECIDED", "name) else RowKind.USER",
    ),
    (
        "I04", "a range delete takes the siblings of keys outside its range", BULK,
        "protocol.internal_keys", "original is None or is_selected(original)", "True",
    ),
    (
        "I05", "the segments of a deleted head stay", BULK,
        "group.statemachine.range_delete", "DEFER if is_head", "DELETE if is_head",
    ),
    (
        "I06", "the segments of a head that exists are deleted",
        KEYS + "a_home_that_another_program_overwrote_does_not_release_the_segments",
        "client.range_delete", "and home in value", "and False",
    ),
    (
        "I07", "a home is deleted although its head has just been committed", RACE,
        "client.range_delete", "txn([unused[0]], ", "txn([], ",
    ),
    (
        "I08", "a home is deleted although its head has just been renamed", RACE,
        "client.range_delete", "Delete(home, home_version)", "Delete(home)",
    ),
    (
        "I09", "a range delete takes the segments of a key that it does not select",
        KEYS + "segments_of_a_head_that_is_gone_follow_the_next_delete_that_selects_its_key",
        "client.range_delete", " or not self._keys.contains(owner)", "",
    ),
    (
        "I10", "a range delete is admitted at level 6, where it takes segments",
        "group/statemachine/test_machine_queries.py::test_"
        "a_range_delete_is_admitted_only_where_it_spares_internal_rows",
        "group.server.admission.proposal_filter", "return USER_KEYS_LEVEL  #", "return 6  #",
    ),
    (
        "I11", "a range delete that was logged at level 6 replays by the rules of level 7",
        "group/statemachine/test_range_delete_steps.py::test_"
        "a_logged_step_replays_by_the_rules_of_its_level",
        "group.statemachine.store_machine", "command, rows, self.level)", "command, rows, 7)",
    ),
    (
        "I12", "a watch reports internal rows", KEYS + "a_watch_reports_what_a_listing_shows",
        "client.change_feed", "if verdict is RowKind.USER:", "if verdict:",
    ),
    (
        "I13", "a count includes internal rows", BULK,
        "group.server.listing", "tally.examined - tally.with_form", "tally.examined",
    ),
    (
        "I14", "a listing shows a common prefix that has only internal rows",
        KEYS + "pages_and_levels_have_no_internal_entries",
        "client.user_keys", "if _OPEN_BRACE in row.key or form_of", "if form_of",
    ),
    (
        "I15", "an import writes internal rows",
        KEYS + "an_import_writes_no_internal_row_that_a_file_has_by_itself",
        "transfer.formats.omissions", "return form is not None and", "return False and",
    ),
    (
        "I16", "a cache keeps a row that its watch omits",
        KEYS + "a_cache_does_not_keep_a_key_that_its_watch_omits",
        "recipes.cache", "if form_of(name) is not None:", "if False:",
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, module, old, new in _ROWS:
        edit = Edit(f"shardkv.{module}", old, new)
        yield Row(id_, what, edit, ("test",), tests(f"tests/shardkv/{test}"))
