"""Tests for range checks that cover several shards of a group (`wide_locks.py`)."""

from collections import Counter
from itertools import count
from random import Random

import pytest

from shardkv.common.types import DONE, LOCKED, Answer, Code
from shardkv.errors import BadCommand
from shardkv.group.statemachine import range_checks
from shardkv.group.statemachine.wide_locks import RELEASED
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import (
    BatchWrite,
    Commit,
    Drop,
    Finish,
    Freeze,
    Mutation,
    Op,
    OpenSession,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    TransactionId,
)
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.wide_checks import WIDE_SEEKS_MAX, bitmap_of
from tests.support.kept_replica import KeptReplica
from tests.support.range_checks import range_check
from tests.support.stores import S0, S1, S2, S3, A, B, configures

CONFIGS = configures([A, A, A, B], [A, B, A, B])
OWN = (S0, S1, S2)
ID, OTHER_ID = TransactionId(S3, 1, 1), TransactionId(S3, 1, 2)
CLAIM = b"k{x}/lock/" + b"0" * 32
_numbers = count(1)


def new_replica(level=9, **options):
    replica = KeptReplica(**options)
    replica.apply([CONFIGS[0], RaiseFeatureLevel(level), *map(OpenSession, OWN)])
    return replica


def numbered(shard):
    seq = next(_numbers)
    return shard, 1, seq, seq


def wide(versions=None, shards=OWN, prefix=b"k", **bounds):
    check = range_check(prefix, versions, **bounds)
    return check._replace(operand=check.operand._replace(shards=bitmap_of(shards)))


def put(shard, key, value=b"v"):
    return Mutation(Op.PUT, *numbered(shard), key, value)


def commit(*checks):
    return Commit(*numbered(S0), (Participant(S0, checks, ()),), ticket=1)


def prepare(shard, checks=(), writes=(), id_=ID):
    return Prepare(*numbered(shard), id_, 1, tuple(checks), tuple(writes), ticket=1)


def apply(replica, command):
    (answer,) = replica.apply([encode(command)])
    return answer


def locked_shards(replica):
    return [shard for shard in OWN if apply(replica, put(shard, b"k%d" % shard)) == LOCKED]


@pytest.mark.parametrize("suffix", [b"\0", b"a", b"\xff"])
@pytest.mark.parametrize("deleted", [0, 1, 2, 20, 39])
def test_a_check_finds_keys_that_extend_each_other_after_deletes_in_its_batch(suffix, deleted):
    """The directory still has the deleted keys, so the check must read it in several steps."""
    replica = new_replica()
    keys = [b"k" + suffix * length for length in range(40)]
    replica.apply([encode(put(S0, key)) for key in keys])
    versions = {key: version for version, key in enumerate(keys, 1)}
    deletes = [Mutation(Op.DELETE, *numbered(S0), key) for key in keys[:deleted]]
    check = commit(wide({key: versions[key] for key in keys[deleted:]}))

    answers = replica.apply([encode(command) for command in [*deletes, check]])

    assert answers[-1].code is Code.OK


@pytest.mark.parametrize("seed", range(4))
def test_a_replica_with_a_directory_and_one_without_agree_with_a_model(seed, monkeypatch):
    monkeypatch.setattr(range_checks, "BYTES_MAX", 900)
    rng, model, seen = Random(seed), {}, Counter()
    replicas = new_replica(), new_replica(has_disk_space=False)
    assert [each.machine.is_directory_exact for each in replicas] == [True, False]
    keys = [b"k%02d" % n for n in range(40)] + [b"j", b"l", CLAIM, HIDDEN + b"chunk"]
    versions = dict.fromkeys(OWN, 0)

    for _ in range(150):
        batch, expected = [], []
        for _ in range(rng.randint(1, 6)):  # A check must see the earlier writes of its batch.
            key = rng.choice(keys)
            shard = OWN[keys.index(key) % 3]
            if rng.random() < 0.5:
                versions[shard] += 1
                model[key] = versions[shard], rng.randint(0, 60)
                batch.append(put(shard, key, bytes(model[key][1])))
            elif rng.random() < 0.3:
                model.pop(key, None)
                batch.append(Mutation(Op.DELETE, *numbered(shard), key))
            else:
                start, end = sorted(rng.sample([b"", *keys, b"\xff\xff\xff"], 2))
                rows = {k: v for k, v in model.items() if start <= k < end and k < HIDDEN}
                claimed = {k: version for k, (version, _) in rows.items() if k != CLAIM}
                code = Code.OK
                if sum(9 + size for _, size in rows.values()) > 900:
                    code = Code.RANGE_TOO_LARGE
                elif rng.random() < 0.4:
                    code, wrong = Code.CHECK_FAILED, rng.choice([*claimed, b"k99"])
                    claimed[wrong] = claimed.get(wrong, 0) + 1
                expected.append((len(batch), code))
                batch.append(commit(wide(claimed, prefix=b"", start=start, end=end)))
        first, second = (each.apply([*map(encode, batch)]) for each in replicas)

        assert first == second
        assert [(at, first[at].code) for at, _ in expected] == expected
        seen.update(code for _, code in expected)
    assert len(seen) == 3, seen


@pytest.mark.parametrize("restarts", [False, True])
def test_a_wide_part_locks_its_range_in_every_shard_until_it_is_finished(restarts):
    replica = new_replica()
    assert apply(replica, prepare(S2, [wide()])) == DONE
    if restarts:
        replica.restart()

    assert locked_shards(replica) == [S0, S1, S2]
    assert apply(replica, put(S1, b"other")).code is Code.OK
    assert apply(replica, Finish(S2, ID, True)) == RELEASED
    assert locked_shards(replica) == []


def test_a_restart_restores_the_locks_of_every_wide_part():
    replica = new_replica()
    assert apply(replica, prepare(S2, [wide(prefix=b"k0")])) == DONE
    assert apply(replica, prepare(S2, [wide(prefix=b"k1")], id_=OTHER_ID)) == DONE

    replica.restart()

    assert locked_shards(replica) == [S0, S1]


def test_a_wide_check_conflicts_with_a_prepared_write_of_another_transaction_only():
    replica = new_replica()
    assert apply(replica, prepare(S1, [], [BatchWrite(Op.PUT, b"k1", b"v")])).code is Code.OK

    assert apply(replica, commit(wide())) == LOCKED
    assert apply(replica, prepare(S2, [wide()], id_=OTHER_ID)).code is Code.LOCK_CONFLICT
    assert apply(replica, prepare(S2, [wide()])) == DONE


@pytest.mark.parametrize("restarts", [False, True])
def test_a_configuration_gives_each_shard_a_part_that_moves_with_it(restarts):
    replica = new_replica()
    apply(replica, prepare(S0, [], [BatchWrite(Op.PUT, b"own", b"written")]))
    apply(replica, prepare(S2, [wide()]))

    assert apply(replica, CONFIGS[1]) == DONE
    if restarts:
        replica.restart()

    assert [shard for shard, *_ in replica.machine.prepared_parts()] == [S0, S1, S2]
    assert apply(replica, Finish(S2, ID, True)) == DONE
    assert locked_shards(replica) == [S0, S1]
    assert replica.apply([Finish(S0, ID, True), Finish(S1, ID, True)]) == [DONE, DONE]
    assert locked_shards(replica) == []
    assert replica.machine.get(replica.rows, S0, b"own").value == b"written"


@pytest.mark.parametrize("command", [commit, lambda check: prepare(S0, [check])])
@pytest.mark.parametrize(
    ("shards", "moves"), [((S0, S3), False), ((S0, 9), False), (OWN[:2], True)]
)
def test_a_wide_check_needs_shards_that_stay_in_the_group(command, shards, moves):
    replica = new_replica()
    if moves:
        apply(replica, CONFIGS[1])

    assert apply(replica, command(wide(shards=shards))) == Answer(Code.SHARD_NOT_LOCAL, shards[1:])
    assert locked_shards(replica) == []


def test_a_wide_check_ignores_the_shards_that_it_does_not_cover():
    replica = new_replica()
    apply(replica, put(S2, b"k2"))

    assert apply(replica, commit(wide(shards=(S0, S1)))) == DONE


def test_the_directory_is_not_exact_while_it_may_list_the_keys_of_a_dropped_shard():
    replica = new_replica()
    replica.apply([put(S1, b"k1"), CONFIGS[1]])
    record = replica.machine.record(S1)
    assert apply(replica, Freeze(S1, record.number, record.transfer_id)).code is Code.OK
    assert replica.machine.is_directory_exact

    assert apply(replica, Drop(S1, record.number)) == DONE

    assert not replica.machine.is_directory_exact


def test_a_wide_check_needs_feature_level_9():
    assert apply(new_replica(level=8), commit(wide())).code is Code.FEATURE_LEVEL_TOO_LOW


@pytest.mark.parametrize(
    "command",
    [
        commit(wide(shards=(S1, S2))),
        commit(wide(), wide(shards=(S0, S1))),
        commit(wide(shards=range(WIDE_SEEKS_MAX + 1))),
        prepare(S0, [wide()])._replace(is_piece=True),
    ],
    ids=["without its own shard", "different shards", "too many shards", "in a piece"],
)
def test_a_malformed_wide_check_is_rejected(command):
    with pytest.raises(BadCommand):
        decode(encode(command))
