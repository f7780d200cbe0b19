"""Model tests for the cross-group transaction protocol on the real state machines.

The groups, configurations and shard transfers come from `test_migration_model.py`. Clients follow
the real protocol: prepare, commit, finish, forget. Requests are dropped, delayed or duplicated,
clients time out or die at any step, sessions expire, and transactions are resolved at any time, as
if all clocks were wrong. Without a network or Raft, a run takes 0.1 seconds.

Runs are checked against a reference map (`simulator/transaction_map.py`), and at the end against
the order that the lists record (`simulator/serializability.py`).
"""

from collections.abc import Sequence
from random import Random

import pytest

from shardkv.client.txn.coordinator import AllocatedId, Coordinator
from shardkv.client.txn.transaction import split_by_shard
from shardkv.common.types import Answer, Code, SessionId
from shardkv.protocol.commands import (
    BatchWrite,
    Finish,
    Op,
    Prepare,
    ResolveOutcome,
    TransactionId,
)
from simulator.commit_checker import State
from tests.support.coordinator_steps import (
    AllocateId,
    Decide,
    PrepareAll,
    QueryOutcome,
    Release,
    request_of,
    steps_of,
)
from tests.support.cross_group_model import run, shard_of
from tests.support.migration_model import GIDS, seen_in
from tests.support.stores import S2, S3, ok
from tests.support.two_phase_commit import Bank

Read = tuple[bytes, State]


SEEN = (
    "transaction over groups", "prepare LOCK_CONFLICT", "commit CHECK_FAILED", "commit ABORTED",
    "commit LOCK_CONFLICT", "resolveoutcome OK", "resolveoutcome TRANSACTION_NOT_FOUND",
    "finish OK", "forgetoutcomes OK", "installed with changes",
    "read that met a lock", "somebody died", "told CheckFailed", "told OutcomeUnknown",
)  # fmt: skip
"""States that the runs must reach. A model that never reaches the hard states proves nothing."""


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(10), range(10, 300)])
def test_transactions_over_groups_are_done_whole_and_once(seeds: Sequence[int]) -> None:
    """Invariants X1 to X5 and X8 hold under any crashes and shard migrations."""
    seen = seen_in(run(seed) for seed in seeds)

    assert [what for what in SEEN if not seen.get(what)] == [], seen


def test_commit_rejected_by_a_lock_never_applies_on_retry() -> None:
    """By then the client has released its other parts, and a duplicate of the commit may arrive at
    any time."""
    bank = Bank()
    commit = bank.commit(1)
    assert bank.a.apply(bank.prepare(1)).code is Code.OK
    another = TransactionId(S3, SessionId(1), 1)
    writes = (BatchWrite(Op.PUT, b"c", b"z"),)
    assert bank.b.apply(Prepare(S2, bank.in_b, 2, 1, another, 1, (), writes)).code is Code.OK

    assert bank.b.apply(commit) == Answer(Code.LOCK_CONFLICT)
    bank.b.apply(Finish(S2, another, False))

    assert bank.b.apply(commit) == Answer(Code.LOCK_CONFLICT)
    assert bank.b.apply(ResolveOutcome(*commit.id, 1)) == ok(0)


def test_replanning_settles_previous_transaction_id_first() -> None:
    """W3: a shard of a single-group plan has migrated away. If it returned, the old commit could
    still be applied, so nothing else may be sent until that is ruled out."""
    writes = [BatchWrite(Op.PUT, key, b"x") for key in (b"0a", b"3a")]
    coordinator = Coordinator(
        split_by_shard((), writes, shard_of),
        request_of((), writes),
        clock=lambda: 0.0,
        deadline=9.0,
        rng=Random(1),
    )
    number = AllocatedId(TransactionId(S3, SessionId(1), 1), 1)
    steps = steps_of(coordinator, lambda shard: GIDS[0])

    assert next(steps) == AllocateId(S3)
    commit = steps.send(number)
    assert isinstance(commit, Decide) and len(commit.parts) == 2
    asks = steps.send(Answer(Code.SHARD_NOT_LOCAL, (0,)))
    assert isinstance(asks, QueryOutcome) and asks.allocated == number
    reported = []
    step = steps.send(ok(0))
    while not isinstance(step, AllocateId):
        reported.append(step)
        step = next(steps)
    assert Release(number) in reported and not any(isinstance(one, PrepareAll) for one in reported)
