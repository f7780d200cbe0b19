"""Scorecard rows for the Redis gateway. Each mutation edits one source line."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

_ROWS = (
    (
        "Q01", "every write sets the key's remaining TTL again",
        "linearizable.py::test_counter_expires_on_time_under_constant_increments",
        "data.rows", "if not entry.keeps_ttl:", "if True:",
    ),
    (
        "Q02", "a cached value is reused after an aborted attempt",
        "linearizable.py::test_rerun_after_a_missing_row_does_not_corrupt_the_cached_value",
        "data.rows", " and not seen.value.effects", "",
    ),
    (
        "Q03", "a cached value is used without checking its version",
        "linearizable.py::test_history_across_two_gateways_is_linearizable[0]",
        "fast_path", " or cached.row.version != ttl_result.version", "",
    ),
    (
        "Q04", "the appended record does not match the command's effect",
        "types.py::test_replaying_stored_effects_reproduces_the_value[0]",
        "commands.lists", "        value.splice(0, 0, items[::-1])",
        "        value.splice(0, 0, items[::-1]); value.effects[-1] = ('RPUSH', *items)",
    ),
    (
        "Q05", "a waiter does not recheck after its watch starts",
        "waiters.py::test_push_between_the_read_and_the_watch_wakes_the_waiter",
        "waiters", "self._on_keys_changed([name])  # Cover", "pass  # Cover",
    ),
    (
        "Q06", "EXEC does not check keys that were only watched",
        "executor.py::test_transaction_aborts_if_a_watched_key_was_written",
        "data.rows", "expected.update(watched)", "pass",
    ),
    (
        "Q07", "the replies of a batch go to the wrong clients",
        "batching.py::test_concurrent_pushes_are_batched_into_two_commits",
        "batching", "left = iter(replies)", "left = reversed(replies)",
    ),
    (
        "Q08", "an unknown outcome is reported as retryable",
        "linearizable.py::test_write_that_may_still_commit_returns_outcome_unknown",
        "errors", 'f"OUTCOMEUNKNOWN ', 'f"TRYAGAIN ',
    ),
    (
        "Q09", "segments are deleted before the commit that drops them",
        "segments.py::test_queue_stays_consistent_if_its_commit_fails",
        "executor", "commit_started = self._time()",
        "from shardkv.redis import segment_gc; "
        "await segment_gc.delete_segments(self._kv, deferred_deletes)"
        "; commit_started = self._time()",
    ),
    (
        "Q11", "the keys of a channel have no hash tag",
        "pubsub.py::test_messages_of_a_channel_keep_their_order",
        "data.pubsub_messages", "Final = PUBSUB_PREFIX", 'Final = PUBSUB_PREFIX[:-1] + b"("',
    ),
    (
        "Q14", "a busy gateway never backs off",
        "waiters.py::test_busy_gateway_does_not_starve_another",
        "contention_backoff", "if each.count >= each.allowed]", "if False]",
    ),
    (
        "Q15", "an item popped for a disconnected client is not put back",
        "waiters.py::test_disconnecting_waiter_never_loses_an_element",
        "waiters", "if words := undo_command(", "if words := [] and undo_command(",
    ),
    (
        "Q16", "a waiter that popped nothing does not wake the next one",
        "waiters.py::test_waiter_that_cannot_pop_wakes_the_next_waiter",
        "waiters", "elif waiter.is_due and waiter.kind is not Stream:", "elif False:",
    ),
    (
        "Q17", "a short message overtakes a long one that did not fit",
        "pubsub.py::test_small_message_does_not_overtake_large_ones",
        "..group.server.change_feed", "if fits else -1", "if fits else bytes_left",
    ),
    (
        "Q32", "a replaced key keeps a TTL that was set after it was read",
        "ttl_changes.py::test_a_replaced_key_loses_a_ttl_that_was_set_after_it_was_read",
        "data.rows", "if not entry.keeps_ttl:",
        "if seen.data is None or seen.ttl_ms or entry.expires_at:",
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
    (
        "Q36", "a snapshot of several groups is not confirmed",
        "point_reads.py::test_keys_that_change_between_the_frames_give_no_snapshot[False]",
        "..client.point_reads", "if len(parts) > 1 and not is_unchanged:", "if False:",
    ),
    (
        "Q37", "a snapshot misses a key that was created and deleted",
        "point_reads.py::test_keys_that_change_between_the_frames_give_no_snapshot[True]",
        "..group.server.group", "self.machine.shards[shard].highest_deleted", "0",
    ),
    (
        "Q38", "a message overtakes one that its own watch has yet to see",
        "guarantees.py::test_a_newer_watch_does_not_overtake_a_lagging_one",
        "pubsub", " and not each.behind", "",
    ),
    (
        "Q39", "a renamed collection keeps its segments",
        "large_key_permissions.py::test_a_renamed_collection_has_only_the_permissions_of_its_new_name"
        "[rename-list]",
        "committer", "plan_moves(kv, writes, retry_policy)", "[]",
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, module, old, new in _ROWS:
        name = f"shardkv{module[1:]}" if module[0] == "." else f"shardkv.redis.{module}"
        yield Row(
            id_, what, Edit(name, old, new), ("test",), tests(f"tests/shardkv/redis/test_{test}")
        )
