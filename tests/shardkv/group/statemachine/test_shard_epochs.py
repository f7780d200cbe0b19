"""After a loss, every affected shard skips the versions and session IDs that may be in use."""

from dataclasses import replace

import pytest

from shardctrler.machine import SESSIONS_SKIPPED
from shardkv.common.types import Code
from shardkv.group.statemachine.epochs import CONFIG_SPAN
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol import commands as c
from tests.support.recovered_machines import OLD, config_with_new_uuid, config_without_group
from tests.support.shard_states import apply_all, freeze, group_with_shard, new_group, sole_owner
from tests.support.stores import S0, S1, S2, S3, A, B, C, History, configure, put

TIME = 1_800_000_000 * 10**6


def abandon(config, *, arriving):
    return c.AbandonTransfer(configure(config).config, arriving)


def phases(group):
    return [record.phase for record in group.machine.status.records]


def next_ids(group, shard):
    """Return the next session ID and the next version of a shard."""
    session = group.open(shard)
    return session, *group.apply(put(session, 1, b"k", b"v", shard=shard)).details


def test_a_recovery_starts_an_epoch_in_every_served_or_parked_shard():
    history = History()
    group = new_group(history.then(B, A, A, A))
    parked = history.then(B, A, 0, A)
    recovered = config_with_new_uuid(parked)
    returned = replace(recovered, number=4, shards=(B, A, A, A))

    apply_all(group, *map(configure, (parked, recovered, returned)))

    assert group.copy(S0) == {}
    for shard in (S1, S2, S3):
        assert next_ids(group, shard) == (SESSIONS_SKIPPED + 1, 3 * CONFIG_SPAN + 1)


def test_leaving_and_rejoining_starts_no_epoch():
    group, history = sole_owner()

    apply_all(group, configure(history.then(0, 0, 0, 0)), configure(history.then(A, A, A, A)))

    assert next_ids(group, S1) == (2, 1)


def test_a_shard_that_is_served_again_catches_up_with_the_raised_versions():
    group, history = sole_owner()
    apply_all(group, configure(history.then(0, A, A, A)), c.RaiseVersions(S1, TIME))

    apply_all(group, configure(history.then(A, A, A, A)))

    assert next_ids(group, S0)[1] == next_ids(group, S1)[1] > TIME


def test_no_other_change_of_phase_raises_the_versions_of_a_shard():
    history = History()
    group = new_group(history.then(B, A, A, A))
    apply_all(group, c.RaiseVersions(S1, TIME))

    apply_all(group, configure(history.then(A, A, B, A)))

    assert [held.raised_at for held in group.machine.shards] == [0, TIME, 0, 0]
    assert group.copy(S0) == {}


@pytest.mark.parametrize("state", ["arriving", "frozen", "dropped", "parked"])
def test_a_shard_that_is_not_served_refuses_to_raise_its_versions(state):
    group = group_with_shard(state)
    before = group.copy(S0)

    assert group.apply(c.RaiseVersions(S0, TIME)).code is not Code.OK
    assert group.copy(S0) == before


def test_a_restart_does_not_adopt_the_raised_versions_of_an_arriving_shard():
    """Other shards catch up with that time, so the replicas that kept running would diverge."""
    source, history = sole_owner()
    destination, move = new_group(history.configs[1], B), configure(history.then(B, A, A, A))
    apply_all(source, c.RaiseVersions(S0, TIME), move)
    apply_all(destination, move, source.pull(S0, 2))

    destination.restart()

    assert destination.machine.shards[S0].raised_at == 0


def test_a_recovery_keeps_the_versions_that_are_above_its_epoch():
    group, history = sole_owner()
    apply_all(group, c.RaiseVersions(S0, TIME))
    _, before = next_ids(group, S0)

    apply_all(group, configure(config_with_new_uuid(history.configs[-1])))

    assert next_ids(group, S0)[1] == before + 1


def test_a_shard_needs_a_raise_once_in_each_epoch():
    group, history = sole_owner()
    apply_all(group, configure(config_with_new_uuid(history.configs[-1])))
    assert [*group.machine.unraised] == [S0, S1, S2, S3]

    apply_all(group, c.RaiseVersions(S1, TIME))

    assert [*group.machine.unraised] == [S0, S2, S3]


def test_shards_that_stay_start_an_epoch_only_if_the_lost_group_may_have_served_them():
    group, history = sole_owner()
    apply_all(group, configure(history.then(A, B, B, B)))
    freeze(group, S2)
    freeze(group, S3)
    config = config_without_group(history.configs[-1], B, s1=A, s2=A, s3=A)

    apply_all(group, abandon(config, arriving=False), configure(config))

    skipped = (SESSIONS_SKIPPED + 2, 3 * CONFIG_SPAN + 1)
    assert [next_ids(group, shard) for shard in range(4)] == [(2, 1), (2, 1), skipped, skipped]


@pytest.mark.parametrize("arriving", [False, True])
def test_abandoning_settles_only_the_transfers_with_that_group_in_that_direction(arriving):
    history = History()
    group = new_group(history.then(C, A, B, A))
    apply_all(group, configure(history.then(A, C, A, B)))
    config = config_without_group(history.configs[-1], B, s3=A)
    expected = phases(group)
    expected[S2 if arriving else S3] = Phase.SERVING

    apply_all(group, abandon(config, arriving=arriving))

    assert phases(group) == expected


def test_only_a_later_configuration_of_the_same_cluster_abandons_a_transfer():
    group, history = sole_owner()
    apply_all(group, configure(history.then(B, A, A, A)))
    config = config_without_group(history.configs[-1], B)
    before = dict(group.rows.map)

    for other, code in (
        (replace(config, number=1), Code.OK),
        (replace(config, number=2), Code.OK),
        (replace(config, shards=config.shards[:3], previous=config.previous[:3]), Code.BAD_COMMAND),
    ):
        assert group.apply(abandon(other, arriving=False)).code is code
        assert group.rows.map == before


def test_a_configuration_initializes_only_the_lost_shards_that_it_creates():
    """Shard 0 is new but not lost. Shard 1 was lost, and group B has already restarted it."""
    history = History()
    group = new_group(history.then(0, B, C, C))
    config = replace(history.then(A, A, A, A), previous=(0, B, 0, 0), lost=(S1, S2, S3))

    apply_all(group, configure(replace(config, departed={B: config.departed[B]}, abandoned=(C,))))

    assert next_ids(group, S0) == (1, 1)
    assert group.copy(S1) == {}
    for shard in (S2, S3):
        assert next_ids(group, shard) == (2 * CONFIG_SPAN + 1, 2 * CONFIG_SPAN + 1)


def test_an_earlier_recovery_does_not_lower_the_epoch_of_a_shard():
    history = History()
    group = new_group(history.then(A, B, B, B))
    apply_all(group, configure(history.then(A, A, A, A)))
    recovered = config_with_new_uuid(history.configs[-1])
    abandoning = config_without_group(recovered, B)

    apply_all(group, abandon(abandoning, arriving=True), configure(recovered))
    assert [group.machine.serves(shard) for shard in range(4)] == [True, False, False, False]
    apply_all(group, configure(abandoning))

    assert not group.machine.clocks_loaded, "none of the shards has a clock"
    for shard in (S1, S2, S3):
        assert next_ids(group, shard)[1] == 4 * CONFIG_SPAN + 1


def test_a_hinted_write_from_before_a_recovery_cannot_recreate_an_untracked_key():
    """The lost entries may have created and deleted the key."""
    group, history = sole_owner()
    apply_all(group, configure(config_with_new_uuid(history.configs[-1])))

    answer = group.apply(c.HintedWrite(S0, 1, 1, 1, b"k", b"v", c.NO_BASE, c.NO_STAMP))

    assert answer == (Code.VERSION_MISMATCH, (0, 2 * CONFIG_SPAN))


def test_a_kept_shard_rejects_an_abandoning_configuration_that_does_not_keep_it():
    """Another group would create an empty copy beside the one that has the data."""
    group, history = sole_owner()
    moving = history.then(B, A, A, A)
    keeping, losing = config_without_group(moving, B, s0=A), config_without_group(moving, B)
    apply_all(group, configure(moving), abandon(keeping, arriving=False))

    assert group.apply(configure(losing)).code is Code.BAD_COMMAND
    apply_all(group, configure(keeping))


@pytest.mark.parametrize("uuid", [None, OLD], ids=["without a UUID", "with a UUID"])
def test_an_unlisted_group_serves_its_kept_shards_only_if_it_has_no_uuid(uuid):
    group, history = sole_owner()
    if uuid:
        group.machine.set_uuid(uuid)
    leaving, unlisted = history.then(B, B, B, B), history.then(B, B, B, B)
    last = config_without_group(unlisted, B)
    last = replace(last, previous=(A,) * 4, lost=(), departed=leaving.departed)

    apply_all(group, configure(leaving), abandon(last, arriving=False), configure(unlisted))

    assert group.machine.serves(S1) == (uuid is None)
