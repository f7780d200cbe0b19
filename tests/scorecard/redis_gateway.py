"""Scorecard rows for the Redis gateway. Each mutation edits one source line."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

_ROWS = (
    (
        "Q01", "every write sets the key's remaining TTL again",
        "linearizable.py::test_a_counter_ends_in_time_however_often_it_is_written",
        "data.rows", "if not kept.keeps_ttl:", "if True:",
    ),
    (
        "Q02", "a cached value is reused after an aborted attempt",
        "linearizable.py::test_a_run_that_lacked_a_row_leaves_no_trace_in_a_remembered_value",
        "data.rows", " and not seen.value.effects", "",
    ),
    (
        "Q03", "a cached value is used without checking its version",
        "linearizable.py::test_two_gateways_are_as_one_server[0]",
        "fast_path", " or known.row.version != ttl_result.version", "",
    ),
    (
        "Q04", "the appended record does not match the command's effect",
        "types.py::test_stored_effects_make_what_commands_left[0]",
        "commands.lists", "        value.splice(0, 0, items[::-1])",
        "        value.splice(0, 0, items[::-1]); value.effects[-1] = ('RPUSH', *items)",
    ),
    (
        "Q05", "a waiter does not recheck after its watch starts",
        "waiters.py::test_a_push_between_the_look_and_the_watch_is_found",
        "waiters", "self._changed([name])  # Cover any change from before the watch started.",
        "pass",
    ),
    (
        "Q06", "EXEC does not check keys that were only watched",
        "executor.py::test_a_transaction_does_nothing_if_a_watched_key_was_written",
        "data.rows", "expected.update(watched)", "pass",
    ),
    (
        "Q07", "the replies of a batch go to the wrong clients",
        "batching.py::test_a_hundred_clients_push_to_a_queue_in_two_log_entries",
        "batching", "left = iter(answers)", "left = reversed(answers)",
    ),
    (
        "Q08", "an unknown outcome is reported as retryable",
        "linearizable.py::test_a_write_that_may_yet_be_done_is_not_to_be_tried_again",
        "errors", 'f"OUTCOMEUNKNOWN ', 'f"TRYAGAIN ',
    ),
    (
        "Q09", "segments are deleted before the commit that drops them",
        "segments.py::test_a_queue_is_whole_if_its_commit_fails",
        "executor", "begun = self._time()",
        "from shardkv.redis import segment_gc; await segment_gc.delete(self._kv, later); "
        "begun = self._time()",
    ),
    (
        "Q11", "the keys of a channel have no hash tag",
        "pubsub.py::test_messages_of_a_channel_keep_their_order",
        "data.pubsub_messages", 'xffpub{"', 'xffpub("',
    ),
    (
        "Q14", "a busy gateway never backs off",
        "waiters.py::test_a_busy_gateway_lets_another_one_in",
        "contention_backoff", "if each.count >= each.allowed]", "if False]",
    ),
    (
        "Q15", "an item popped for a disconnected client is not put back",
        "waiters.py::test_a_client_that_goes_away_takes_nothing_whenever_it_goes",
        "waiters", "if words := undo_command(", "if words := [] and undo_command(",
    ),
    (
        "Q16", "a waiter that popped nothing does not wake the next one",
        "waiters.py::test_waiters_that_take_nothing_pass_the_turn_on",
        "waiters", "elif waiter.is_due and waiter.kind is not Stream:", "elif False:",
    ),
    (
        "Q17", "a short message overtakes a long one that did not fit",
        "pubsub.py::test_a_short_message_does_not_pass_long_ones_that_fill_an_answer",
        "..server.change_feed", "if fits else -1", "if fits else room",
    ),
    (
        "Q32", "a replaced key keeps a TTL that was set after it was read",
        "ttl_changes.py::test_a_replaced_key_loses_a_ttl_that_was_set_after_it_was_read",
        "data.rows", "if not kept.keeps_ttl:",
        "if seen.data is None or seen.ttl_ms or kept.ends:",
    ),
    (
        "Q33", "the gateway treats a key as expired before the store has removed it",
        "ttl_changes.py::test_a_key_whose_expiry_the_store_postpones_stays_whole",
        "data.rows", "        if seen.data is not None:\n",
        "        if seen.data is not None and seen.ttl_ms != 0:\n",
    ),
    (
        "Q34", "garbage collection deletes any key with the name of a segment",
        "segment_ownership.py::test_native_keys_in_the_form_of_segments_are_never_changed",
        "segment_gc", "if decode_segment(data) is not None:", "if data is not None:",
    ),
    (
        "Q35", "garbage collection deletes any key with the name of a home",
        "segment_ownership.py::test_native_keys_in_the_form_of_segments_are_never_changed",
        "..protocol.redis_segments", " and home == _with_checksum(home[:-6])", "",
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, module, old, new in _ROWS:
        name = f"shardkv{module[1:]}" if module[0] == "." else f"shardkv.redis.{module}"
        yield Row(
            id_, what, Edit(name, old, new), ("test",), tests(f"tests/shardkv/redis/test_{test}")
        )
