"""Tests for predicting which shards would restart empty after recovery from a stale survivor."""

import pytest

from shardctrler.types import NO_GROUP, ConfigNumber, ShardConfig
from shardkv.cluster.recovery.lost_shards import (
    ForgottenShard,
    ShardOutcomes,
    describe_shard_outcomes,
    shard_outcomes,
)
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.recovery import ShardState, ShardStates
from tests.support.stores import S0, S1, A, B, C, History

SERVING, ABSENT, ARRIVING = Phase.SERVING, Phase.ABSENT, Phase.ARRIVING
MOVING, LEAVING, PARKED = Phase.MOVING, Phase.LEAVING, Phase.PARKED
N1, N2, N3, N4 = (ConfigNumber(number) for number in range(1, 5))


def stands(number: int, *shards: tuple[int, Phase, int, int, int]) -> ShardStates:
    """Return the shard states at configuration `number`, each as (shard, phase, number, taken,
    peer)."""
    return ShardStates("n1", A, b"u" * 16, number, tuple(ShardState(*one) for one in shards))


def history(*owners: tuple[int, ...]) -> list[ShardConfig]:
    """Return configurations starting at number 1. The first group to own a shard creates it."""
    made = History(len(owners[0]))
    for row in owners:
        made.then(*row)
    return made.configs[1:]


def outcomes_of(
    survivor: ShardStates, configs: list[ShardConfig], **others: ShardStates | None
) -> ShardOutcomes:
    named = {"B": B, "C": C}
    missed = [config for config in configs if config.number > survivor.config_number]
    return shard_outcomes(A, survivor, missed, {named[gid]: it for gid, it in others.items()})


def recreated_shards(
    survivor: ShardStates, configs: list[ShardConfig], **others: ShardStates | None
) -> list[int]:
    found = outcomes_of(survivor, configs, **others)
    assert not found.unsure
    return [one.shard for one in found.emptied]


def test_up_to_date_survivor_loses_no_shards() -> None:
    configs = history((A, B), (A, A))
    survivor = stands(2, (0, SERVING, 1, 1, 0), (1, SERVING, 2, 2, 0))

    found = outcomes_of(survivor, configs, B=stands(2, (1, ABSENT, 2, 1, 0)))

    assert found == ShardOutcomes("n1", 2, 2, (), ())
    assert describe_shard_outcomes(found) == []


def test_missed_shard_restarts_empty_once_source_dropped_it() -> None:
    configs = history((A, B), (A, A))
    survivor = stands(1, (0, SERVING, 1, 1, 0))

    assert recreated_shards(survivor, configs, B=stands(1, (1, SERVING, 1, 1, 0))) == []
    assert recreated_shards(survivor, configs, B=stands(2, (1, MOVING, 2, 1, A))) == []
    assert recreated_shards(survivor, configs, B=stands(2, (1, LEAVING, 2, 1, A))) == []
    assert recreated_shards(survivor, configs, B=stands(2, (1, ABSENT, 2, 1, 0))) == [1]


def test_arriving_shard_restarts_empty_once_source_dropped_it() -> None:
    configs = history((A, B), (A, A))
    survivor = stands(2, (0, SERVING, 1, 1, 0), (1, ARRIVING, 2, 0, B))

    assert recreated_shards(survivor, configs, B=stands(2, (1, LEAVING, 2, 1, A))) == []
    found = outcomes_of(survivor, configs, B=stands(2, (1, ABSENT, 2, 1, 0)))
    assert found.emptied == (ForgottenShard(S1, N2, B),)


def test_shard_received_by_later_owner_is_not_lost() -> None:
    """The shard moved to the group and on to another one while the survivor was partitioned."""
    configs = history((A, B), (A, A), (A, C))
    survivor = stands(1, (0, SERVING, 1, 1, 0))
    gone = stands(3, (1, ABSENT, 2, 1, 0))

    assert recreated_shards(survivor, configs, B=gone, C=stands(3, (1, SERVING, 3, 3, 0))) == []
    assert recreated_shards(survivor, configs, B=gone, C=stands(3, (1, ARRIVING, 3, 0, A))) == [1]
    assert recreated_shards(survivor, configs, B=gone, C=stands(2)) == [1], (
        "C would receive an empty shard"
    )


def test_returning_shard_is_assessed_by_its_last_migration() -> None:
    configs = history((A, B), (B, B), (A, B))
    survivor = stands(1, (0, SERVING, 1, 1, 0))

    assert recreated_shards(survivor, configs, B=stands(3, (0, LEAVING, 3, 2, A))) == []
    assert recreated_shards(survivor, configs, B=stands(3, (0, ABSENT, 3, 2, 0))) == [0]
    assert recreated_shards(survivor, configs, B=stands(2, (0, ARRIVING, 2, 0, A))) == [], (
        "the shard never left"
    )


def test_emptied_shard_stays_empty_through_later_migrations() -> None:
    """The shard came from B, was assigned to C, which never received it, and is due to return from
    C."""
    configs = history((A, B), (A, A), (A, C), (A, A))
    survivor = stands(1, (0, SERVING, 1, 1, 0))
    gone = stands(4, (1, ABSENT, 2, 1, 0))

    assert recreated_shards(survivor, configs, B=gone, C=stands(2)) == [1]
    assert recreated_shards(survivor, configs, B=gone, C=stands(4, (1, LEAVING, 4, 3, A))) == []


def test_parked_shard_is_assessed_by_its_last_holder() -> None:
    configs = history((A, B), (A, NO_GROUP), (A, A))
    survivor = stands(2, (0, SERVING, 1, 1, 0))

    assert recreated_shards(survivor, configs, B=stands(2, (1, PARKED, 2, 1, 0))) == []
    assert recreated_shards(survivor, configs, B=stands(3, (1, ABSENT, 3, 1, 0))) == [1]


def test_unresponsive_group_makes_shard_outcome_uncertain() -> None:
    configs = history((A, B), (A, A), (A, C))
    survivor = stands(1, (0, SERVING, 1, 1, 0))

    assert outcomes_of(survivor, configs, B=None, C=stands(2)).unsure == (
        (ForgottenShard(S1, N2, B), B),
    )
    dropped = stands(3, (1, ABSENT, 2, 1, 0))
    assert outcomes_of(survivor, configs, B=dropped, C=None).unsure == (
        (ForgottenShard(S1, N2, B), C),
    )
    in_ = stands(3, (1, SERVING, 3, 3, 0))
    assert recreated_shards(survivor, configs, B=None, C=in_) == [], (
        "the current holder's report is conclusive"
    )


def test_shard_from_abandoned_group_restarts_empty() -> None:
    configs = history((A, B), (A, A))

    assert recreated_shards(stands(1, (0, SERVING, 1, 1, 0)), configs, C=stands(1)) == [1]


def test_report_names_each_emptied_or_uncertain_shard() -> None:
    found = ShardOutcomes(
        "n2", 1, 4,
        (ForgottenShard(S0, N2, B), ForgottenShard(S1, N2, B)),
        ((ForgottenShard(S1, N3, C), C),),
    )  # fmt: skip

    assert describe_shard_outcomes(found) == [
        "n2 is out of date: its log ends at configuration 1, but the newest is 4",
        "WILL RESTART EMPTY: shards 0, 1, received from group 2 in configuration 2. No survivor "
        "has those log entries, and group 2 has since deleted the data, so every acknowledged "
        "write to the affected keys is lost",
        "MAY RESTART EMPTY: shard 1, received from group 3 in configuration 3. Group 3 has no "
        "leader, so it is unknown whether the data still exists. If that group has also lost its "
        "quorum, recover it first",
    ]


@pytest.mark.parametrize("nshards", [1, 1024])
def test_every_shard_is_assessed(nshards: int) -> None:
    configs = history((B,) * nshards, (A,) * nshards)
    dropped = stands(2, *[(shard, ABSENT, 2, 1, 0) for shard in range(nshards)])

    assert recreated_shards(stands(1), configs, B=dropped) == list(range(nshards))
