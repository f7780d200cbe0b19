"""Every migration step against every kind of shard record: only the intended one changes (S7)."""

from itertools import product

import pytest

from shardkv.common.limits import RESTARTS_MAX
from shardkv.common.types import DONE, NO_TRANSFER, Answer, Code
from shardkv.group.statemachine import transitions
from shardkv.group.statemachine.epochs import CONFIG_SPAN
from shardkv.group.statemachine.phases import Event, IllegalTransition, Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.group.statemachine.transitions import TRANSFER_MISMATCH
from shardkv.protocol import commands as c
from tests.support.stores import S0, A, B, C

# All of these differ, so that a field that is copied from the wrong place is noticed.
TAKEN_IN, NUMBER, LATER, GENERATION, TRANSFER, END, INDEX = 4, 6, 8, 10, 20, 30, 40
TRANSFER_IDS = (NO_TRANSFER, TRANSFER - 1, TRANSFER, TRANSFER + 1)

DROPPED = ShardRecord(Phase.ABSENT, NUMBER, TAKEN_IN)
WAITING = ShardRecord(Phase.ARRIVING, NUMBER, TAKEN_IN, GENERATION, B)
STAGING = WAITING._replace(transfer_id=TRANSFER, cursor=c.changes_cursor(END))
INSTALLED = ShardRecord(Phase.SERVING, NUMBER, NUMBER, GENERATION)
KEPT = INSTALLED._replace(taken_in=TAKEN_IN)  # Its destination was abandoned.
PARKED = KEPT._replace(phase=Phase.PARKED)
MOVING = ShardRecord(Phase.MOVING, NUMBER, TAKEN_IN, GENERATION, B, TRANSFER, restarts=1)
FROZEN = MOVING._replace(phase=Phase.LEAVING)
RENEWED = FROZEN._replace(transfer_id=CONFIG_SPAN + TRANSFER)
NEVER_OWNED = ShardRecord()
RECORDS = (NEVER_OWNED, DROPPED, WAITING, STAGING, INSTALLED, KEPT, PARKED, MOVING, FROZEN, RENEWED)


def check(outcomes, transition, *arguments):
    """Check the outcome for each record. A record that is not listed must reject the step."""
    for record in RECORDS:
        expected = outcomes.get(record, TRANSFER_MISMATCH)
        assert transition(record, *arguments) == expected, (record, arguments)


def test_a_step_must_belong_to_the_configuration_of_the_record():
    answers = [transitions.fence(FROZEN, c.Drop(S0, NUMBER + offset)) for offset in (-1, 0, 1)]

    assert answers == [Answer(Code.STALE_CONFIG, (NUMBER,)), None, TRANSFER_MISMATCH]


def test_a_chunk_must_continue_its_transfer_or_start_a_newer_one():
    cursors = (b"", b"dk", *map(c.changes_cursor, (END - 1, END, END + 1)))
    for transfer_id, cursor in product(TRANSFER_IDS[1:], cursors):
        chunk = c.Chunk(S0, NUMBER, transfer_id, cursor, c.changes_cursor(99), ())
        staged = WAITING._replace(transfer_id=transfer_id, cursor=chunk.next_cursor)
        outcomes = {INSTALLED: DONE}
        if not cursor:
            outcomes[WAITING] = staged
        if transfer_id == TRANSFER and cursor <= STAGING.cursor:
            outcomes[STAGING] = staged if cursor == STAGING.cursor else DONE
        if transfer_id > TRANSFER and not cursor:
            outcomes[STAGING] = staged._replace(generation=INDEX)
            assert transitions.stage(STAGING, chunk, GENERATION) == TRANSFER_MISMATCH
        check(outcomes, transitions.stage, chunk, INDEX)


def test_an_install_needs_its_transfer_staged_exactly_to_the_end():
    for transfer_id, end in product(TRANSFER_IDS, (0, END - 1, END, END + 1)):
        outcomes = {INSTALLED: DONE}
        if (transfer_id, end) == (TRANSFER, END):
            outcomes[STAGING] = INSTALLED
        check(outcomes, transitions.install, c.Install(S0, NUMBER, transfer_id, end))


def test_only_the_current_outgoing_transfer_is_frozen():
    for transfer_id in TRANSFER_IDS:
        outcomes = {MOVING: FROZEN, FROZEN: DONE} if transfer_id == TRANSFER else {}
        check(outcomes, transitions.freeze, c.Freeze(S0, NUMBER, transfer_id))


def test_only_the_current_unfrozen_transfer_restarts():
    restarted = MOVING._replace(transfer_id=INDEX, restarts=2)
    for transfer_id in TRANSFER_IDS:
        outcomes = {MOVING: restarted} if transfer_id == TRANSFER else {}
        check(outcomes, transitions.restart, c.RestartTransfer(S0, NUMBER, transfer_id), INDEX)


def test_the_count_of_restarts_stops_at_its_limit():
    record, step = MOVING._replace(restarts=RESTARTS_MAX), c.RestartTransfer(S0, NUMBER, TRANSFER)

    assert transitions.restart(record, step, INDEX).restarts == RESTARTS_MAX


def test_only_a_frozen_shard_is_dropped():
    outcomes = {FROZEN: DROPPED, RENEWED: DROPPED, DROPPED: DONE, NEVER_OWNED: DONE}

    check(outcomes, transitions.drop, c.Drop(S0, NUMBER))


def test_a_recovery_freezes_an_outgoing_shard_and_renews_its_transfer_once():
    renewed = FROZEN._replace(transfer_id=LATER * CONFIG_SPAN + INDEX, restarts=0)
    step = c.RecoverMigration(S0, NUMBER, LATER, arriving=False)

    check({MOVING: renewed, FROZEN: renewed, RENEWED: DONE}, transitions.renew, step, INDEX)


def test_a_recovery_empties_only_a_shard_that_is_still_incoming():
    empty = INSTALLED._replace(generation=INDEX)
    step = c.RecoverMigration(S0, NUMBER, LATER, arriving=True)

    check({WAITING: empty, STAGING: empty}, transitions.renew, step, INDEX)


def test_abandoning_a_peer_settles_every_migrating_shard():
    for previous, lost in product((0, A, C), (False, True)):
        stays = previous == A and not lost
        outcomes = {
            WAITING: INSTALLED._replace(generation=INDEX),
            STAGING: INSTALLED._replace(generation=INDEX),
            MOVING: KEPT._replace(number=LATER) if stays else DROPPED,
            FROZEN: PARKED._replace(number=LATER) if stays else DROPPED,
        }
        for record, expected in outcomes.items():
            after = transitions.abandon(record, A, previous, lost, LATER, INDEX)
            assert after == expected, (record, previous, lost)


def test_a_configuration_changes_only_the_records_of_reassigned_shards():
    outgoing = ShardRecord(Phase.MOVING, LATER, TAKEN_IN, GENERATION, C, INDEX)
    for record, previous, owner, expected in (
        (DROPPED, B, 0, DROPPED),
        (DROPPED, B, C, DROPPED),
        (DROPPED, B, A, ShardRecord(Phase.ARRIVING, LATER, TAKEN_IN, INDEX, B)),
        (DROPPED, 0, A, ShardRecord(Phase.SERVING, LATER, LATER, INDEX)),
        (KEPT, A, A, KEPT),
        (KEPT, A, 0, PARKED._replace(number=LATER)),
        (KEPT, A, C, outgoing),
        (PARKED, A, 0, PARKED),
        (PARKED, A, A, ShardRecord(Phase.SERVING, LATER, LATER, GENERATION)),
        (PARKED, A, C, outgoing._replace(phase=Phase.LEAVING)),
    ):
        after = transitions.assign(record, A, owner, previous, LATER, INDEX)
        assert after == expected, (record, previous, owner)


def test_reassigning_a_migrating_shard_stops_the_replica():
    for record in (STAGING, MOVING, FROZEN):
        with pytest.raises(IllegalTransition) as raised:
            transitions.assign(record, A, C, A, LATER, INDEX)
        assert (raised.value.phase, raised.value.event) == (record.phase, Event.REASSIGNED)
