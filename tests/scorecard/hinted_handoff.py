"""Scorecard rows for hinted handoff."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, cluster

QUEUE, WRITES = "shardkv.node.hinted_handoff.queue", "shardkv.node.hinted_handoff.writes"
MACHINE = "shardkv.group.statemachine.store_machine"
PARTITIONED = cluster(
    "hinted-handoff", "loss", "delay", "crash", "kill", "slow-disk", seeds=60, seconds=15.0
)


def rows() -> list[Row]:
    return [
        Row("M01", "a hinted write is delivered without its condition",
            Edit(QUEUE, "head.value, head.base, head.stamp", "head.value, None, head.stamp"),
            ("W3", "W2"), PARTITIONED),
        Row("M02", "a hinted write is dropped on a conflict",
            Edit(WRITES, "without_head(hints) or KeyHints(",
                 "without_head(hints) if True else KeyHints("),
            ("W1",), PARTITIONED),
        Row("M03", "a hinted put of a new key ignores that the key was created and deleted",
            Edit(MACHINE, "held.last_delete(rows, key) <= base.horizon", "True"), ("W3", "W2"),
            PARTITIONED),
        Row("M07", "a write that is queued behind a sent one is dropped",
            Edit(WRITES, "    if hints.later is None:\n        return None\n",
                 "    if True:\n        return None\n"), ("W1", "W6"), PARTITIONED),
    ]  # fmt: skip
