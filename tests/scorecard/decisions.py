"""Scorecard rows for watches, caches, files, leases, snapshots and replica verification.

Each mutation is a plausible mistake in one source line. The trials are model tests and exhaustive
tests of small cases, which take a second or two.
"""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

WATCHES = "tests/simulation/test_watch_bounds.py::test_all_changes_arrive_despite_tiny_limits[{}]"
VERDICTS = "tests/shardkv/cluster/verify/test_verdicts.py"
SCRUBBER = "tests/shardkv/cluster/verify/test_scrubber.py"
FILES = (
    "tests/shardkv/recipes/test_files_model.py::"
    "test_files_stay_complete_and_leak_no_chunks_under_faults[0]"
)
FILE_GC = "tests/shardkv/recipes/test_files_model.py::test_file_commit_racing_any_gc_step_is_safe"
SLOW_WRITER = "tests/shardkv/recipes/test_files_model.py::test_file_gc_spares_slow_writer"
LEASES = "tests/shardkv/recipes/test_leases.py"
SNAPSHOTS = "tests/shardkv/client/txn/test_snapshots.py"
SHARD_MOVE = "tests/simulation/test_watches.py::test_watch_follows_shard_move_immediately"
TTLS = "tests/shardkv/group/statemachine/test_ttl.py"
CACHE = "tests/simulation/test_cache.py"

_ROWS = (
    (
        "W01", "a leader treats evicted changes as still available", WATCHES,
        Edit("shardkv.group.server.change_feed",
             "(_, key), self.since = last", "(_, key), _ = last"),
    ),
    (
        "W02", "a full reply omits the changes of its last entry",
        "tests/shardkv/group/server/test_change_feed.py::"
        "test_full_reply_ends_at_an_entry_boundary",
        Edit(
            "shardkv.group.server.change_feed",
            "for each, at in found if at <= applied]",
            "for each, at in found if at < applied]",
        ),
    ),
    (
        "W03", "a watch does not start until the caller consumes events", WATCHES,
        Edit("shardkv.client.watches", "if stage is not Stage.LOST:", "if stage:"),
    ),
    (
        "W04", "waiting watches are not notified when a shard leaves", SHARD_MOVE,
        Edit(
            "shardkv.group.server.change_feed",
            "self._waiters.wake_all()  # some watches may need a redirect",
            "pass",
        ),
    ),
    (
        "W05", "half of the voters can declare a replica divergent", VERDICTS,
        Edit(
            "shardkv.cluster.verify.comparison",
            "for node in holders) > len(voters)",
            "for node in holders) >= len(voters)",
        ),
    ),
    (
        "W06", "a replica is re-created while another one is unresponsive", VERDICTS,
        Edit("shardkv.cluster.verify.scrubber", "and not again.skipped and", "and"),
    ),
    (
        "W07", "states captured in different terms are compared", VERDICTS,
        Edit(
            "shardkv.cluster.verify.comparison",
            "(reply.index, reply.term) != (marked.index, marked.term)",
            "reply.index != marked.index",
        ),
    ),
    (
        "W08", "a replica's data is deleted without proof that others have it", VERDICTS,
        Edit("shardkv.cluster.verify.replica_eviction", "now[1].term == mark.term and ", ""),
    ),
    (
        "W09", "a former leader reports a divergence indefinitely", SCRUBBER,
        Edit("shardkv.cluster.verify.scrubber", "if one[0] not in led]", "if not led]"),
    ),
    (
        "W10", "the collector does not recheck a newly committed file", FILE_GC,
        Edit(
            "shardkv.node.file_gc",
            "if await kv.files.names(record.key, file, None):  # c3",
            "if False:",
        ),
    ),
    (
        "W11", "a slow writer does not signal that it is alive", SLOW_WRITER,
        Edit("shardkv.recipes.file_writer", "if ms == 0:", "if ms is None:"),
    ),
    (
        "W12", "an abandoned upload is still committed", FILE_GC,
        Edit(
            "shardkv.recipes.file_writer",
            "checks = [Version(record_key(self._id), self._record[0])]",
            "checks = [Version(record_key(self._id))]",
        ),
    ),
    (
        "W13", "a backup may contain a file's head without its chunks", FILES,
        Edit(
            "shardkv.recipes.file_writer",
            "checks += [Version(key) for key in await self._one_chunk_per_group()]",
            "await self._one_chunk_per_group()",
        ),
    ),
    (
        "W14", "old file content expires while it is being read", FILES,
        Edit("shardkv.recipes.file_reader", "reader._schedule_renewal()", "pass"),
    ),
    (
        "W15", "a lease mistakes its own write for another client's", LEASES,
        Edit("shardkv.recipes.leases", " and key not in self._writing", ""),
    ),
    (
        "W16", "an unresponsive shard blocks renewal of a lease's other keys", LEASES,
        Edit(
            "shardkv.recipes.leases",
            "if renewal is None or renewal.done():",
            "if all(one.done() for one in self._renewals.values()):",
        ),
    ),
    (
        "W17", "a holder counts its TTL from the renewal's response",
        "tests/shardkv/recipes/test_lock_claims.py",
        Edit("shardkv.recipes.lock_queue", "max(self.sent, sent)", "max(self.sent, now)"),
    ),
    (
        "W18", "a snapshot mixes rows from two replies", SNAPSHOTS,
        Edit(
            "shardkv.client.txn.snapshots",
            "if LOCKED not in reply.results:",
            "if LOCKED not in reply.results[:1]:",
        ),
    ),
    (
        "W19", "of two reads of a key, one is returned and the other validated", SNAPSHOTS,
        Edit(
            "shardkv.client.txn.optimistic",
            "if notes.attempt.lookup(key) is None:",
            "if True:",
        ),
    ),
    (
        "W20", "the holder is chosen from only the start of a long queue",
        "tests/simulation/test_locks.py::"
        "test_a_leader_that_sees_only_part_of_a_queue_names_no_holder",
        Edit("shardkv.group.server.locks", "if not queue.is_complete:", "if False:"),
    ),
    (
        "W21", "due keys beyond the first scan are never expired", TTLS,
        Edit(
            "shardkv.group.statemachine.ttl",
            "self.next_check, self._index_lo = check_at, self._index_key(check_at, key)",
            "pass",
        ),
    ),
    (
        "W22", "a cache keeps a value that its watch does not track", CACHE,
        Edit("shardkv.recipes.cache", " and self._watch.knows(name, row.version)", ""),
    ),
    (
        "W23", "a cache keeps a value that it read before its own write", CACHE,
        Edit("shardkv.recipes.cache", "entry.until = -inf", "pass"),
    ),
    (
        "W24", "a cache read after a write joins a read from before it", CACHE,
        Edit("shardkv.recipes.cache", "is_good = called <= entry.until", "is_good = True"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, file, edit in _ROWS:
        seeds = range(4) if file == WATCHES else range(1)
        yield Row(id_, what, edit, ("test",), tests(*[file.format(seed) for seed in seeds]))
