"""Tests for a group's state machine after a quorum loss.

The group is either re-created under a new UUID, or is waiting for a group that is abandoned.
"""

from dataclasses import replace

import pytest

from raft.disk.overlay import Overlay
from shardctrler.codec import encode_config
from shardctrler.machine import SESSIONS_SKIPPED
from shardctrler.types import ConfigNumber, GroupInfo, ShardConfig, ShardId
from shardkv.cluster.backup.restore import rewrite_group
from shardkv.common.types import ABSENT, DONE, NO_TRANSFER, Answer, Code, KeyVersion, SessionId
from shardkv.group.migration.plan import ConfirmTakeover, Pull, due_steps
from shardkv.group.server.admission.lost_writes import LossGate
from shardkv.group.statemachine.chunks import PullResult
from shardkv.group.statemachine.epochs import CONFIG_SPAN, EPOCH_SIZE
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.command_codec import NEWEST_FORMAT, encode
from shardkv.protocol.commands import (
    AbandonTransfer,
    Command,
    Drop,
    Freeze,
    Install,
    OpenSession,
    RaiseFeatureLevel,
    RecoverMigration,
    RenewTtls,
    WithShardTimes,
)
from shardkv.protocol.indexes import SUSPENSION_LEVEL, encode_report, report_key
from tests.support.recovered_machines import NEW, OLD, config_with_new_uuid, config_without_group
from tests.support.stores import (
    S0,
    S1,
    A,
    B,
    C,
    Group,
    History,
    append,
    configure,
    delete,
    ok,
    put,
    row,
)

N2, N3 = ConfigNumber(2), ConfigNumber(3)


def test_recovered_group_serves_only_once_a_config_has_its_uuid() -> None:
    """It still applies the writes that were accepted before the recovery, as they were
    acknowledged."""
    history = History()
    group = Group(A)
    group.machine.set_uuid(OLD)
    group.apply(configure(history.then(A, A, B, B)))
    session = group.open(S0)
    assert group.apply(put(session, 1, b"k", b"v")) == ok(1)

    group.machine.set_uuid(NEW)
    assert group.apply(append(session, 2, b"k", b"w")) == ok(2), "accepted before the recovery"
    assert group.get(b"k") == Answer(Code.WRONG_GROUP, (1,))
    assert group.machine.check_ownership(S0) == Answer(Code.WRONG_GROUP, (1,))
    assert group.machine.spans([S0], [None], b"") == [Answer(Code.WRONG_GROUP, (1,))]
    assert list(group.machine.scan_sessions(group.rows, S0)) == [], (
        "no session may be expired either"
    )
    group.machine.reload(group.rows)
    assert group.get(b"k") == Answer(Code.WRONG_GROUP, (1,)), "a snapshot must not lift the block"
    group.apply(configure(config_with_new_uuid(history.configs[-1])))

    assert group.get(b"k") == row(b"vw", 2)
    assert group.machine.check_ownership(S0) is None
    assert group.open(S0) == session + SESSIONS_SKIPPED + 1, (
        "a lost entry may have opened a session"
    )
    assert group.apply(append(session, 2, b"k", b"w")) == ok(2), "recorded results must be kept"
    begins = 2 * CONFIG_SPAN
    assert group.apply(append(session, 3, b"k", b"x")) == ok(begins + 1), (
        "version 3 may have been read"
    )
    assert group.apply(append(session, 4, b"other", b"y")) == ok(begins + 1)
    assert group.apply(put(session, 5, b"k", b"z")) == ok(begins + 2)
    group.restart()
    assert group.apply(put(session + 1, 1, b"k", b"x")).code is Code.SESSION_EXPIRED


def test_replica_with_the_old_uuid_stops_serving_after_recovery() -> None:
    history = History()
    group = Group(A)
    group.machine.set_uuid(OLD)
    group.apply(configure(history.then(A, A, B, B)))
    assert group.machine.check_ownership(S0) is None

    group.apply(configure(config_with_new_uuid(history.configs[-1])))

    assert group.machine.check_ownership(S0) == Answer(Code.WRONG_GROUP, (2,))


def abandoned(config: ShardConfig, *, arriving: bool) -> AbandonTransfer:
    return AbandonTransfer(encode_config(config), arriving)


def on_its_way(frozen: bool) -> tuple[Group, History]:
    """Return group A, whose shard 0 holds a key and migrates to B in configuration 2."""
    history = History()
    group = Group(A)
    group.apply(configure(history.then(A, A, B, B)))
    session = group.open(S0)
    group.apply(put(session, 1, b"k", b"v"))
    group.apply(configure(history.then(B, A, B, B)))
    record = group.machine.record(S0)
    assert record.phase is Phase.MOVING
    if frozen:
        group.apply(Freeze(S0, record.number, record.transfer_id))
    return group, history


@pytest.mark.parametrize("frozen", [False, True], ids=["still served", "frozen"])
def test_shard_migrating_to_an_abandoned_group_stays_at_the_source(frozen: bool) -> None:
    group, history = on_its_way(frozen)
    config = config_without_group(history.configs[-1], B, s0=A)

    assert group.apply(abandoned(config, arriving=False)).code is Code.OK

    phase = group.machine.record(S0).phase
    assert phase is (Phase.PARKED if frozen else Phase.SERVING)
    assert group.machine.migrating == ()
    assert group.apply(configure(config)).code is Code.OK
    assert group.get(b"k") == row(b"v", 1), "the shard must keep its data"
    assert group.machine.record(S0).phase is Phase.SERVING
    group.restart()
    # If the shard was frozen, the lost group may have opened sessions and overwritten the key.
    version = config.number * CONFIG_SPAN + 1 if frozen else 2
    assert group.open(S0) == (SESSIONS_SKIPPED + 2 if frozen else 2)
    assert group.apply(put(1, 2, b"k", b"w")) == ok(version)


@pytest.mark.parametrize("frozen", [False, True], ids=["still served", "frozen"])
@pytest.mark.parametrize("back", [False, True], ids=["for the lost one", "and back from it"])
def test_shard_stays_at_the_source_despite_intermediate_configs(frozen: bool, back: bool) -> None:
    """Configurations that this group has yet to apply assign the shard to the lost group, and one
    even moves it back from there. They must no longer affect the shard."""
    group, history = on_its_way(frozen)
    history.then(B, A, C, B)
    if back:
        history.then(A, A, C, B)
    config = config_without_group(history.configs[-1], B, **({} if back else {"s0": A}))

    assert group.apply(abandoned(config, arriving=False)).code is Code.OK
    assert group.machine.migrating == ()
    for between in history.configs[3:]:
        assert group.apply(configure(between)).code is Code.OK
        assert group.machine.migrating == ()
    group.restart()
    assert group.apply(configure(config)).code is Code.OK

    assert group.get(b"k") == row(b"v", 1), "the shard must keep its data"
    assert group.machine.record(S0).phase is Phase.SERVING
    group.restart()


@pytest.mark.parametrize("frozen", [False, True], ids=["still served", "frozen"])
def test_shard_reassigned_from_an_abandoned_group_is_dropped(frozen: bool) -> None:
    """The history has since assigned the shard elsewhere, and its owner starts it empty."""
    group, history = on_its_way(frozen)
    history.then(C, A, B, B)
    config = config_without_group(history.configs[-1], B)

    assert group.apply(abandoned(config, arriving=False)).code is Code.OK

    assert group.machine.record(S0).phase is Phase.ABSENT
    assert group.apply(configure(history.configs[3])).code is Code.OK
    assert group.apply(configure(config)).code is Code.OK
    group.restart()


def test_shard_migrating_from_an_abandoned_group_restarts_empty() -> None:
    """The new shard uses session IDs and versions that cannot have been issued before."""
    history = History()
    group = Group(A)
    group.apply(configure(history.then(A, A, B, B)))
    group.apply(configure(history.then(A, A, A, B)))
    shard = ShardId(2)
    assert group.machine.record(shard).phase is Phase.ARRIVING
    config = config_without_group(history.configs[-1], B)
    assert group.apply(abandoned(config, arriving=False)).code is Code.OK
    assert group.machine.record(shard).phase is Phase.ARRIVING, "the reset requires `arriving=True`"

    assert group.apply(abandoned(config, arriving=True)).code is Code.OK

    assert group.machine.record(shard).phase is Phase.SERVING
    group.restart()
    assert group.get(b"k", shard) == Answer(Code.WRONG_GROUP, (2,)), "not served before `config`"
    assert group.apply(OpenSession(shard)) == Answer(Code.WRONG_GROUP, (2,))
    assert group.apply(configure(config)).code is Code.OK
    assert group.get(b"k", shard) is ABSENT
    session = group.open(shard)
    begins = config.number * CONFIG_SPAN
    assert session == begins + 1
    assert group.apply(put(session, 1, b"k", b"v", shard=shard)) == ok(begins + 1)
    group.restart()


def test_shard_that_a_later_config_resets_is_not_served_meanwhile() -> None:
    """Before the configuration that abandons B, this group receives the shard from B, must return
    it, and receives it again. That configuration then resets the shard."""
    history, shard = History(), ShardId(2)
    group = Group(A)
    group.apply(configure(history.then(A, A, B, B)))
    for owner in (A, B, A, B):
        history.then(A, A, owner, B)
    last = config_without_group(history.configs[-1], B)
    last = replace(last, shards=(A, A, A, A))
    served = 0
    for between in history.configs[2:]:
        assert group.apply(configure(between)).code is Code.OK
        assert group.apply(abandoned(last, arriving=False)).code is Code.OK
        assert group.apply(abandoned(last, arriving=True)).code is Code.OK
        served += group.machine.record(shard).phase is Phase.SERVING
        refused = Answer(Code.WRONG_GROUP, (between.number,))
        assert group.machine.check_ownership(shard) == group.apply(OpenSession(shard)) == refused
    assert served == 2
    assert group.apply(configure(last)).code is Code.OK

    assert group.machine.check_ownership(shard) is None
    assert group.open(shard) == last.number * CONFIG_SPAN + 1
    group.restart()


def test_next_owner_of_a_reset_shard_waits_for_the_same_config() -> None:
    """C receives the shard from B and passes it to A, before either applies the abandonment of
    B."""
    history, shard = History(), ShardId(2)
    source, group = Group(C), Group(A)
    for owner in (B, C, A):
        history.then(A, A, owner, B, groups=[C])
    last = config_without_group(history.configs[-1], B)
    for config in history.configs[1:]:
        for each in (source, group):
            assert each.apply(configure(config)).code is Code.OK
            each.apply(abandoned(last, arriving=True))
    transfer_id = source.machine.record(shard).transfer_id
    source.apply(Freeze(shard, N3, transfer_id))
    while (pulled := source.pulled(shard, 3, group.machine.record(shard).cursor)).chunk is not None:
        assert group.apply(pulled.chunk) == DONE
    assert pulled.end is not None
    assert group.apply(Install(shard, N3, transfer_id, pulled.end)) == DONE

    assert group.machine.record(shard).phase is Phase.SERVING
    assert group.machine.check_ownership(shard) == Answer(Code.WRONG_GROUP, (3,))
    group.restart()
    assert group.apply(OpenSession(shard)) == Answer(Code.WRONG_GROUP, (3,))
    assert group.apply(configure(last)).code is Code.OK
    assert group.open(shard) == last.number * CONFIG_SPAN + 1


def test_lost_shard_created_by_a_config_skips_old_session_ids() -> None:
    history = History()
    group = Group(C)
    for config in (history.then(A, A, B, B), history.then(A, A, B, B, groups=[C])):
        group.apply(configure(config))
    config = config_without_group(history.configs[-1], B)

    group.apply(configure(config))

    assert group.machine.record(S1 + 1).phase is Phase.SERVING  # type: ignore[arg-type]
    assert group.open(S1 + 1) == config.number * CONFIG_SPAN + 1  # type: ignore[arg-type]


def test_abandoning_an_unrelated_group_changes_nothing() -> None:
    group, history = on_its_way(frozen=True)
    stranger = config_without_group(history.configs[-1], C)
    before = group.machine.status

    assert group.apply(abandoned(stranger, arriving=True)).code is Code.OK
    assert group.apply(abandoned(stranger, arriving=False)).code is Code.OK

    assert group.machine.status == before


def test_recovered_group_that_had_left_waits_for_its_new_uuid() -> None:
    """The group keeps a shard that was migrating to a lost group. Before the configuration that
    says so, it applies one that does not list the group at all."""
    history, group = History(), Group(A)
    group.machine.set_uuid(OLD)
    group.apply(configure(history.then(A, B, B, B)))
    session = group.open(S0)
    group.apply(put(session, 1, b"k", b"v"))
    group.apply(configure(history.then(B, B, B, B)))
    between = history.then(B, B, B, C)
    last = config_without_group(between, B)
    last = replace(
        last,
        previous=(A, *last.previous[1:]),
        lost=last.lost[1:],
        departed={A: GroupInfo(OLD, ())},
    )
    assert group.apply(abandoned(last, arriving=False)).code is Code.OK
    assert group.machine.check_ownership(S0) is None, "the group still serves under its old UUID"

    group.machine.set_uuid(NEW)
    assert group.machine.check_ownership(S0) == Answer(Code.WRONG_GROUP, (2,))
    assert group.apply(configure(between)).code is Code.OK

    assert between.group(A) is None
    for _ in range(2):
        assert group.machine.check_ownership(S0) == Answer(Code.WRONG_GROUP, (3,))
        group.machine.reload(group.rows)


# A group recovered from a survivor that lacks the newest entries


def forgotten(*later: Command) -> tuple[Group, Group, History]:
    """Return group A as recovered after configuration 2, which moves shard 0 to B, and as it was
    before, with entries that the survivor lacks."""
    history = History()
    survivor, was = Group(A), Group(A)
    first = configure(history.then(A, A, B, B))
    for group in (survivor, was):
        group.machine.set_uuid(OLD)
        group.apply(first)
        group.open(S0)
        group.apply(put(SessionId(1), 1, b"k", b"v"))
    second = configure(history.then(B, A, B, B))
    for group in (survivor, was):
        group.apply(second)
    for command in later:
        was.apply(command)
    survivor.machine.set_uuid(NEW)
    return survivor, was, history


def target(history: History) -> Group:
    group = Group(B)
    for config in history.configs[1:3]:
        group.apply(configure(config))
    return group


def test_transfer_from_a_recovered_group_restarts_from_the_survivor() -> None:
    """The destination has staged rows and change records that the survivor lacks. The survivor's
    own change records would reuse the same counters."""
    lost = (append(1, 2, b"k", b"lost"), put(1, 3, b"other", b"lost"), OpenSession(S0))
    survivor, was, history = forgotten(*lost)
    to = target(history)
    cursor = b""
    while (chunk := was.pulled(S0, 2, cursor).chunk) is not None:
        assert to.apply(chunk) == DONE
        cursor = chunk.next_cursor

    behind = Answer(Code.TRANSFER_MISMATCH)
    assert survivor.pull_result(S0, N2, b"") == behind, "no pull before the transfer is renewed"
    frozen_too = Freeze(S0, N2, to.machine.record(S0).transfer_id)
    assert survivor.apply(frozen_too) == DONE
    assert survivor.pull_result(S0, N2, cursor) == behind, "not even if the shard is frozen"
    step = RecoverMigration(S0, N2, ConfigNumber(3), arriving=False)
    assert (
        due_steps(N2, survivor.machine.migrating, survivor.machine.change_count, recovered=N3)[0]
        == step
    )
    assert survivor.apply(step) == DONE
    record = survivor.machine.record(S0)
    assert survivor.apply(step) == DONE
    assert survivor.machine.record(S0) == record, "a repeated renewal must change nothing"

    assert record.phase is Phase.LEAVING
    assert survivor.apply(append(1, 2, b"k", b"x")).code is Code.WRONG_GROUP
    pulled = survivor.pull_result(S0, N2, cursor, transfer_id=to.machine.record(S0).transfer_id)
    assert isinstance(pulled, PullResult) and pulled.chunk is not None and not pulled.chunk.cursor
    assert to.apply(pulled.chunk) == DONE
    assert to.apply(Install(S0, N2, record.transfer_id, 0)) == DONE
    assert to.copy(S0) == survivor.copy(S0)
    assert to.get(b"k") == Answer(Code.WRONG_GROUP, (2,)), (
        "not served before the recovery's configuration"
    )
    to.apply(configure(config_with_new_uuid(history.configs[-1])))
    assert to.get(b"k") == row(b"v", 1)
    assert to.open() > SESSIONS_SKIPPED, "a lost entry had opened a session"
    assert to.apply(put(1, 4, b"k", b"w")) == ok(3 * CONFIG_SPAN + 1), "version 2 had another value"
    assert due_steps(
        N2, survivor.machine.migrating, survivor.machine.change_count, recovered=N3
    ) == (ConfirmTakeover(S0, N2, B),)
    assert survivor.apply(Drop(S0, N2)) == DONE
    survivor.restart()


def test_ttls_are_announced_only_once_the_shard_is_served() -> None:
    """The destination has the shard, and waits for the configuration with its source's new UUID.
    The key expirer may have checked the shard before then, or may have restarted."""
    survivor, _, history = forgotten()
    to = target(history)
    for group in (survivor, to):
        group.apply(RaiseFeatureLevel(3))
    ends = RenewTtls(S0, ((b"k", KeyVersion(1)),), (1_000,), SessionId(1), 2, 1)
    assert survivor.apply(WithShardTimes(((S0, 5),), 0, encode(ends))) == ok()
    assert survivor.apply(RecoverMigration(S0, N2, N3, arriving=False)) == DONE
    transfer_id = survivor.machine.record(S0).transfer_id
    while (pulled := survivor.pulled(S0, 2, to.machine.record(S0).cursor)).chunk is not None:
        assert to.apply(pulled.chunk) == DONE
    assert pulled.end is not None
    assert to.apply(Install(S0, N2, transfer_id, pulled.end)) == DONE
    assert to.machine.ttl_table(S0) is None
    assert not to.machine.clocks_loaded
    to.restart()
    assert not to.machine.clocks_loaded

    to.apply(configure(config_with_new_uuid(history.configs[-1])))

    ttls = to.machine.ttl_table(S0)
    assert ttls is not None and ttls.next_check == 1_005
    assert list(to.machine.clocks_loaded) == [S0]


def test_recovered_leaving_group_does_not_serve_unfrozen_shards() -> None:
    """The group has left, so the configuration lists it only as a source of shards. Those may
    already be installed elsewhere, after a freeze that the survivor lacks (S1)."""
    history = History()
    survivor = Group(A)
    survivor.machine.set_uuid(OLD)
    survivor.apply(configure(history.then(A, A, B, B)))
    survivor.open(S0)
    survivor.apply(put(1, 1, b"k", b"v"))
    survivor.apply(configure(history.then(B, B, B, B)))
    assert survivor.machine.record(S0).phase is Phase.MOVING
    assert survivor.get(b"k") == row(b"v", 1), "the shard is served under the old UUID"

    survivor.machine.set_uuid(NEW)

    assert survivor.get(b"k") == Answer(Code.WRONG_GROUP, (2,))
    steps = due_steps(N2, survivor.machine.migrating, survivor.machine.change_count, recovered=N3)
    assert steps == tuple(RecoverMigration(shard, N2, N3, arriving=False) for shard in (S0, S1))
    survivor.restart()


def test_transfer_ids_increase_across_recoveries() -> None:
    survivor, _, _ = forgotten()
    survivor.apply(RecoverMigration(S0, N2, ConfigNumber(5), arriving=False))
    first = survivor.machine.record(S0).transfer_id

    again, _, _ = forgotten()
    again.index += 7
    again.apply(RecoverMigration(S0, N2, ConfigNumber(6), arriving=False))

    assert again.machine.record(S0).transfer_id > first > 2**40


def test_shard_whose_install_was_lost_in_recovery_restarts_empty() -> None:
    """The source reports that it has dropped the shard, and never does so before the drop."""
    history = History()
    group, source = Group(A), Group(B)
    group.machine.set_uuid(OLD)
    for config in (history.then(A, A, B, B), history.then(A, A, A, B)):
        group.apply(configure(config))
        source.apply(configure(config))
    shard = ShardId(2)
    step = RecoverMigration(shard, N2, N3, arriving=True)
    group.machine.set_uuid(NEW)
    pull = due_steps(N2, group.machine.migrating, group.machine.change_count, recovered=N3)
    assert pull == (Pull(shard, N2, B, NO_TRANSFER, b""),)
    record = source.machine.record(shard)
    assert isinstance(source.pull_result(shard, N2, b""), PullResult)
    source.apply(Freeze(shard, N2, record.transfer_id))
    assert isinstance(source.pull_result(shard, N2, b""), PullResult)
    source.apply(Drop(shard, N2))
    assert source.pull_result(shard, N2, b"") == Answer(Code.STALE_CONFIG, (N2,))
    assert source.pull_result(shard, N3, b"").code is Code.TRANSFER_MISMATCH  # type: ignore[union-attr]

    assert group.apply(step) == DONE
    assert group.apply(step).code is Code.TRANSFER_MISMATCH

    assert group.machine.record(shard).phase is Phase.SERVING
    assert group.get(b"k", shard) == Answer(Code.WRONG_GROUP, (2,)), (
        "not served before the recovery's configuration"
    )
    assert group.machine.has_taken_over(shard, N2)
    group.apply(configure(config_with_new_uuid(history.configs[-1])))
    assert group.get(b"k", shard) is ABSENT
    assert group.open(shard) > 3 * CONFIG_SPAN
    group.restart()


def test_unrecovered_group_renews_no_transfers() -> None:
    survivor, _, _ = forgotten()

    assert due_steps(N2, survivor.machine.migrating, survivor.machine.change_count) == ()
    assert (
        survivor.apply(RecoverMigration(S1, N2, N3, arriving=False)).code is Code.TRANSFER_MISMATCH
    )
    assert (
        survivor.apply(RecoverMigration(S0, N3, N3, arriving=False)).code is Code.TRANSFER_MISMATCH
    )
    assert (
        survivor.apply(RecoverMigration(S0, N2, N3, arriving=True)).code is Code.TRANSFER_MISMATCH
    )


def test_versions_increase_if_a_shard_returns_during_recovery() -> None:
    """The transfer is renewed for configuration 4. The shard moves to B, which must not serve it
    before then, and returns. Configuration 4 then records the group's new UUID."""
    survivor, _, history = forgotten()
    to = target(history)
    survivor.apply(RecoverMigration(S0, N2, ConfigNumber(4), arriving=False))
    copy = survivor.machine.record(S0).transfer_id
    pulled = survivor.pull_result(S0, N2, b"")
    assert isinstance(pulled, PullResult) and pulled.chunk is not None
    to.apply(pulled.chunk)
    to.apply(Install(S0, N2, copy, 0))
    survivor.apply(Drop(S0, N2))
    assert to.apply(put(1, 2, b"k", b"w")) == Answer(Code.WRONG_GROUP, (2,))
    for group in (to, survivor):
        group.apply(configure(history.then(A, A, B, B) if group is to else history.configs[-1]))
    copy = to.machine.record(S0).transfer_id
    to.apply(Freeze(S0, N3, copy))
    pulled = to.pull_result(S0, N3, b"")
    assert isinstance(pulled, PullResult) and pulled.chunk is not None
    survivor.apply(pulled.chunk)
    survivor.apply(Install(S0, N3, copy, 0))

    survivor.apply(configure(config_with_new_uuid(history.configs[-1])))

    assert survivor.machine.config_number == 4
    assert survivor.apply(put(1, 2, b"k", b"w")) == ok(4 * CONFIG_SPAN + 1)


def test_restored_group_reuses_no_session_id_or_version() -> None:
    """A session opened after the backup must be reported as expired (C3). A version read after the
    backup must not match another value in `if_version`."""
    history = History()
    group = Group(A)
    group.apply(configure(history.then(A, A, B, B)))
    session = group.open(S0)
    assert group.apply(put(session, 1, b"k", b"v")) == ok(1)
    group.apply(RaiseFeatureLevel(3))
    of_today = config_with_new_uuid(history.configs[-1])

    overlay = Overlay(group.rows)
    rewrite_group(overlay, of_today)
    group.rows.write(overlay.writes())
    group.machine.reload(group.rows)

    assert group.machine.config == of_today
    assert group.machine.level == NEWEST_FORMAT
    assert group.get(b"k") == row(b"v", 1)
    for shard in (S0, S1):
        assert group.open(shard) > SESSIONS_SKIPPED
    assert group.apply(put(session + 1, 1, b"k", b"x")).code is Code.SESSION_EXPIRED
    first = group.apply(put(session, 2, b"k", b"w", if_version=1))
    begins = first.details[0] - 1
    assert (
        of_today.number * CONFIG_SPAN + EPOCH_SIZE
        <= begins
        < (of_today.number + 1) * CONFIG_SPAN - EPOCH_SIZE // 2
    )
    assert group.apply(delete(session, 3, b"k")) == ok(0)
    assert group.apply(put(session, 4, b"k", b"x")) == ok(begins + 2)
    group.restart()
    assert group.machine.record(ShardId(2)).phase is Phase.ABSENT
    assert group.copy(ShardId(2)) == {}, "no rows may be created for other groups' shards"


@pytest.mark.parametrize("is_reported", [False, True])
def test_a_loss_stays_unreported_or_reported_through_a_restore(is_reported: bool) -> None:
    history, group = History(), Group(A)
    group.apply(configure(history.then(A, A, B, B)))
    recovered = config_with_new_uuid(history.configs[-1])
    group.apply(configure(recovered))

    def is_closed(cluster_level: int = NEWEST_FORMAT) -> bool:
        return LossGate(group.machine, lambda: group.rows, lambda: cluster_level).is_closed(S0)

    assert is_closed() and not is_closed(SUSPENSION_LEVEL - 1)
    if is_reported:
        report = encode_report(group.machine.shards[S0].epoch_start)
        group.apply(put(group.open(S0), 1, report_key(S0, group.machine.nshards), report))

    overlay = Overlay(group.rows)
    rewrite_group(overlay, recovered)
    group.rows.write(overlay.writes())
    group.machine.reload(group.rows)

    assert is_closed() is not is_reported
