"""Scorecard rows for watches, caches, files, leases, snapshots and replica verification.

Each mutation is a plausible mistake in one source line. The trials are model tests and exhaustive
tests of small cases, which take a second or two.
"""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

WATCHES = "tests/simulation/test_watch_bounds.py::test_all_that_changes_is_told_soon[{}]"
VERDICTS = "tests/shardkv/verify/test_verdicts.py"
INSPECTING = "tests/shardkv/verify/test_scrubber.py"
FILES = (
    "tests/shardkv/client/recipes/test_files_model.py::"
    "test_files_are_whole_and_nothing_else_is_left[0]"
)
CLEANER = (
    "tests/shardkv/client/recipes/test_files_model.py::"
    "test_a_file_appears_between_any_two_steps_of_a_cleaner"
)
SLOW = "tests/shardkv/client/recipes/test_files_model.py::test_a_slow_writer_is_not_given_up"
LEASES = "tests/shardkv/client/recipes/test_leases.py"
TOGETHER = "tests/shardkv/client/txn/test_snapshots.py"
LEFT = "tests/simulation/test_watches.py::test_who_waits_hears_at_once_that_its_shard_has_left"
LOCKS = "tests/simulation/test_lock_runs.py::test_a_short_run_of_the_same"
LIFETIMES = "tests/shardkv/statemachine/test_ttl.py"
CACHE = "tests/simulation/test_cache.py"

_ROWS = (
    (
        "W01", "what a leader has forgotten it claims to know", WATCHES,
        Edit("shardkv.server.change_feed", "(_, key), self.since = last", "(_, key), _ = last"),
    ),
    (
        "W02", "an answer that is full lacks what changed in its last entry",
        "tests/shardkv/server/test_change_feed.py::"
        "test_an_answer_that_is_full_ends_with_a_whole_entry",
        Edit(
            "shardkv.server.change_feed",
            "for each, at in found if at <= applied]",
            "for each, at in found if at < applied]",
        ),
    ),
    (
        "W03", "a watch that has not begun waits until its program takes something", WATCHES,
        Edit("shardkv.client.watches", "if stage is not Stage.LOST:", "if stage:"),
    ),
    (
        "W04", "who waits does not hear that a shard left", LEFT,
        Edit(
            "shardkv.server.change_feed",
            "self._waiting.wake_all()  # some watches may need a redirect",
            "pass",
        ),
    ),
    (
        "W05", "half of the voters decide which replica is wrong", VERDICTS,
        Edit(
            "shardkv.verify.comparison",
            "for node in camp) > len(voters)",
            "for node in camp) >= len(voters)",
        ),
    ),
    (
        "W06", "a replica is made anew while another one is silent", VERDICTS,
        Edit("shardkv.verify.scrubber", "and not again.skipped and", "and"),
    ),
    (
        "W07", "states at marks of two terms are compared", VERDICTS,
        Edit(
            "shardkv.verify.comparison",
            "(told.index, told.term) != (marked.index, marked.term)",
            "told.index != marked.index",
        ),
    ),
    (
        "W08", "data goes though nobody knows that the others have it", VERDICTS,
        Edit("shardkv.verify.replica_eviction", "now[1].term == mark.term and ", ""),
    ),
    (
        "W09", "a difference is told for ever by who leads no more", INSPECTING,
        Edit("shardkv.verify.scrubber", "if one[0] not in led]", "if not led]"),
    ),
    (
        "W10", "a cleaner does not look again at a file that has just appeared", CLEANER,
        Edit(
            "shardkv.node.file_gc",
            "if await clerk.files.names(record.key, file, None):  # c3",
            "if False:",
        ),
    ),
    (
        "W11", "a slow writer does not show that it lives", SLOW,
        Edit("shardkv.client.recipes.files", "if ms == 0:", "if ms is None:"),
    ),
    (
        "W12", "a file appears though it was given up", CLEANER,
        Edit(
            "shardkv.client.recipes.files",
            "checks = [Version(record_key(self._id), self._record[0])]",
            "checks = [Version(record_key(self._id))]",
        ),
    ),
    (
        "W13", "a backup may have a head without its chunks", FILES,
        Edit(
            "shardkv.client.recipes.files",
            "checks += [Version(key) for key in await self._one_a_group()]",
            "await self._one_a_group()",
        ),
    ),
    (
        "W14", "an old content ends while it is read", FILES,
        Edit("shardkv.client.recipes.files", "loop.time() - self._looked > LOOK_SECONDS", "False"),
    ),
    (
        "W15", "a lease takes its own write for another's", LEASES,
        Edit("shardkv.client.recipes.leases", " and key not in self._writing", ""),
    ),
    (
        "W16", "a silent shard keeps a lease's other keys from being renewed", LEASES,
        Edit(
            "shardkv.client.recipes.leases",
            "if under_way is None or under_way.done():",
            "if all(one.done() for one in self._under_way.values()):",
        ),
    ),
    (
        "W17", "a holder counts from when it heard of its renewal",
        "tests/shardkv/client/recipes/test_lock_claims.py",
        Edit("shardkv.client.recipes.lock_queue", "max(self.sent, sent)", "max(self.sent, now)"),
    ),
    (
        "W18", "a snapshot has rows of two answers", TOGETHER,
        Edit(
            "shardkv.client.txn.snapshots",
            "if LOCKED not in reply.results:",
            "if LOCKED not in reply.results[:1]:",
        ),
    ),
    (
        "W19", "of two reads of a key one is told and the other checked", TOGETHER,
        Edit(
            "shardkv.client.txn.optimistic",
            "notes.rows.setdefault(name, row)",
            "notes.rows[name] = row",
        ),
    ),
    (
        "W20", "who comes first is told from the beginning of a long queue", LOCKS,
        Edit("shardkv.server.locks", "if not queue.ended:", "if False:"),
    ),
    (
        "W21", "what is due and was not read at once is looked at no more", LIFETIMES,
        Edit(
            "shardkv.statemachine.ttl",
            "self.first, self._front = filed, self._place(filed, key)",
            "pass",
        ),
    ),
    (
        "W22", "a cache keeps a value that its watch does not know", CACHE,
        Edit("shardkv.client.recipes.cache", " and self._watch.knows(name, row.version)", ""),
    ),
    (
        "W23", "a cache keeps what it read before its own write", CACHE,
        Edit("shardkv.client.recipes.cache", "if not read.is_spoiled and self", "if self"),
    ),
    (
        "W24", "who asks a cache after its write shares a read from before", CACHE,
        Edit("shardkv.client.recipes.cache", "is_good = not read.is_spoiled and ", "is_good = "),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, file, edit in _ROWS:
        seeds = range(4) if file == WATCHES else range(1)
        yield Row(id_, what, edit, ("test",), tests(*[file.format(seed) for seed in seeds]))
