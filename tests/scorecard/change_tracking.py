"""Scorecard rows for change tracking during a shard move. Each mutation loses one kind of write."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

MACHINE = "shardkv.group.statemachine.store_machine"
TRANSACTIONS = "shardkv.group.statemachine.transactions"
TTL_COMMANDS = "shardkv.group.statemachine.ttl_commands"
CHANGE_LOG = "shardkv.group.statemachine.change_log"
FILE = "tests/shardkv/group/migration/test_commands_during_move.py::"
TRACKED = "self.track_changes(held, rows)"


def untracked(condition: str) -> Edit:
    return Edit(
        MACHINE, f"{TRACKED}\n        match", f"rows if {condition} else {TRACKED}\n        match"
    )


def cases(group: str) -> str:
    return f"{FILE}test_command_survives_a_move[{group}]"


_ROWS: tuple[tuple[str, str, Edit, str], ...] = (
    (
        "H20", "a hinted write is not tracked during a move",
        untracked("type(command) is HintedWrite"),
        cases("HintedWrite"),
    ),
    (
        "H21", "a range delete is not tracked during a move",
        untracked("type(command) is DeleteRange"),
        cases("DeleteRange"),
    ),
    (
        "H22", "a transaction is tracked only if its home shard moves",
        Edit(TRANSACTIONS, "overlay, machine.track_changes(held, rows))",
             "overlay, rows if shards[0].changes is None else machine.track_changes(held, rows))"),
        cases("Commit"),
    ),
    (
        "H23", "the pieces of a large transaction are not tracked during a move",
        untracked("type(command) is Finish and command.id in held.txns.pieces"),
        cases("Finish"),
    ),
    (
        "H24", "a TTL change is not tracked during a move",
        untracked("type(command) is RenewTtls"),
        cases("RenewTtls"),
    ),
    (
        "H25", "the version of an expired key is not tracked during a move",
        Edit(TTL_COMMANDS, "execution.delete(held, key, version, rows)",
             "held.record_deleted_version(version, getattr(rows, '_rows', rows)); "
             "execution.delete(held, key, version, rows)"),
        cases("ExpireKeys"),
    ),
    (
        "H26", "a write is not tracked while another key is locked",
        Edit(MACHINE, f"{TRACKED}\n            if held.txns.has_locks:",
             f"rows if held.txns.has_locks else {TRACKED}\n            if held.txns.has_locks:"),
        cases("Mutation"),
    ),
    (
        "H27", "a frozen shard accepts a range delete",
        Edit(MACHINE, "return DONE\n        if not held.serves:",
             "return DONE\n        if not held.serves and type(command) is not DeleteRange:"),
        cases("DeleteRange"),
    ),
    (
        "H28", "the change that overflows the change index is lost",
        Edit(CHANGE_LOG, "                    self._latest_bytes = 0\n",
             "                    self._latest_bytes = 0\n                    return\n"),
        f"{FILE}test_no_change_is_skipped_at_the_limits_of_a_chunk_or_of_the_change_index[250-3]",
    ),
)  # fmt: skip


def rows() -> list[Row]:
    return [Row(id_, what, edit, ("test",), tests(test)) for id_, what, edit, test in _ROWS]
