"""Scorecard rows for transactions and locks as scopes, and for commits of format 9."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

CLIENT, MACHINE = "shardkv.client.", "shardkv.group.statemachine."
JOINED, FUNCTION = CLIENT + "txn.joined", CLIENT + "txn.optimistic"
SAVEPOINTS = "tests/shardkv/client/scopes/test_savepoints.py::test_"
INHERITANCE = "tests/shardkv/client/scopes/test_scope_inheritance.py::test_"
REQUESTS = "tests/shardkv/group/statemachine/test_idempotent_requests.py::test_"
RETRY = REQUESTS + "a_retry_in_either_form_gets_the_first_result_and_changes_nothing"

_ROWS = (
    (
        "SC1", "only the innermost lock fences a write",
        SAVEPOINTS + "a_write_checks_every_enclosing_lock",
        Edit(CLIENT + "scope", "dict.fromkeys(fences)", "fences[-1:]"),
    ),
    (
        "SC2", "the writes of a nested function that failed are kept",
        SAVEPOINTS + "a_failed_step_leaves_no_write_but_its_reads_are_validated",
        Edit(FUNCTION, "if outcome.failure is None:", "if True:"),
    ),
    (
        "SC2b", "a joined batch that fails keeps its first writes",
        SAVEPOINTS + "a_failed_step_leaves_no_write_but_its_reads_are_validated",
        Edit(JOINED, "versions.append(trial.write(", "versions.append(notes.write("),
    ),
    (
        "SC3", "a nested function is merged although a sibling changed what it read",
        SAVEPOINTS + "concurrent_calls_in_one_transaction_are_serializable",
        Edit(FUNCTION, "if notes.is_current:", "if True:"),
    ),
    (
        "SC4", "a transaction commits although another thread's call was refused",
        INHERITANCE + "another_thread_is_refused_and_fails_the_transaction",
        Edit(JOINED, "notes.attempt.refusal = error", "pass"),
    ),
    (
        "SC5", "a transaction commits while a task that wrote in it is still running",
        INHERITANCE + "a_task_that_wrote_and_outlives_the_function_fails_the_transaction",
        Edit(JOINED, "task is not own and not task.done()", "False"),
    ),
    (
        "SC6", "a commit of format 9 ignores the recorded result of its request", RETRY,
        Edit(MACHINE + "execution", "to_record is None or not answer.needs_unique_check",
             "to_record is None"),
    ),
    (
        "SC7", "the digest of a commit of format 9 covers its guards and checks", RETRY,
        Edit(MACHINE + "two_phase_commit",
             "plain.content_digest if isinstance(plain, Commit) else plain.digest",
             "command.content_digest"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
