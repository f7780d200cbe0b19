"""Tests for assessing a group's survivors and for the outcome of an abandoned group's shards."""

from typing import Any

import pytest

from raft.types import GroupId
from shardctrler.types import ShardConfig
from shardkv.cluster.recovery.abandoned_shards import compute_losses
from shardkv.cluster.recovery.assessment import assess, describe_assessment
from shardkv.protocol.admin import ReplicaStatus, ShardStatus
from shardkv.protocol.recovery import SUPERSEDED, SurvivingReplica, Voter
from tests.support.stores import History

THREE = ("n1", "n2", "n3")
FOUR = (*THREE, "n4")
FIVE = (*FOUR, "n5")


def left(
    node: str,
    last: tuple[int, int] = (2, 10),
    *,
    voters: tuple[str, ...] = THREE,
    outgoing: tuple[str, ...] = (),
    **changed: Any,
) -> SurvivingReplica:
    """Return a surviving replica. Node n2 holds replica 2, and so on."""
    (term, index), replica = last, int(node[1:])
    electorates = [tuple(Voter(int(n[1:]), n) for n in names) for names in (voters, outgoing)]
    one = SurvivingReplica(
        node, 7, 1, b"u" * 16, replica, term, index, term, index - 2, index - 3, 0, "", "",
        *electorates,
    )  # fmt: skip
    return one._replace(**changed)


def test_survivor_is_chosen_by_term_before_log_length() -> None:
    """This is Raft's rule for elections (extended paper, section 5.4.1)."""
    found = assess(1, [left("n1", (2, 99)), left("n2", (3, 10))], ["n3"])

    assert found.choice is not None and found.choice.node == "n2"


SAFE = [
    pytest.param(THREE, (), ["n1"], False, id="one of three: the other two were a majority"),
    pytest.param(FOUR, (), ["n1", "n2"], True, id="two of four: no three are without them"),
    pytest.param(FIVE, (), ["n1", "n2"], False, id="two of five: the other three were one"),
    pytest.param(FOUR, THREE, ["n4"], False, id="one of a joint change"),
    pytest.param(FOUR, THREE, ["n1", "n2"], True, id="two in both halves of a joint change"),
]


@pytest.mark.parametrize(("voters", "outgoing", "nodes", "safe"), SAFE)
def test_recovery_is_safe_if_every_quorum_has_a_survivor(
    voters: tuple[str, ...], outgoing: tuple[str, ...], nodes: list[str], safe: bool
) -> None:
    found = assess(1, [left(n, voters=voters, outgoing=outgoing) for n in nodes], [])

    assert found.safe is safe
    assert any("MAY BE LOST" in line for line in describe_assessment(found)) is not safe
    assert (
        any("no acknowledged write is lost" in line for line in describe_assessment(found)) is safe
    )


def test_a_majority_or_a_live_leader_needs_no_recovery() -> None:
    assert assess(1, [left("n1"), left("n2")], []).alive
    assert assess(1, [left("n1", leads=1)], []).alive
    assert not assess(1, [left("n1"), left("n2", stopped="damaged")], []).alive
    assert not assess(1, [left("n1"), left("n2", stopped=SUPERSEDED)], []).alive
    assert not assess(1, [left("n1"), left("n2", boot=0)], []).alive
    half = ("n2", "n5", "n6")
    for voters, outgoing in ((THREE, half), (half, THREE)):
        both = [left(name, voters=voters, outgoing=outgoing) for name in ("n1", "n2")]
        assert not assess(1, both, []).alive, (
            "a joint configuration needs a majority of both halves"
        )


def test_replacement_learner_does_not_count_toward_quorum() -> None:
    """n2 lost its disk, and a learner was catching up there when n3 died. Only one of the three
    voters remains, so no leader can be elected."""
    found = assess(1, [left("n1"), left("n2", (2, 4), replica=5)], ["n3"])

    assert not found.alive and not found.safe
    assert found.choice is not None and found.choice.node == "n1"
    assert any(
        line.startswith("n2") and "not a voter" in line for line in describe_assessment(found)
    )


def test_offline_directory_is_assessed_but_never_chosen() -> None:
    found = assess(1, [left("n1", (2, 10)), left("n2", (2, 30), boot=0, commit=4)], ["n3"])

    assert found.choice is not None and found.choice.node == "n1"
    assert found.longer_replica is not None and found.longer_replica.node == "n2"
    assert not found.safe, "the extra entries of n2 are lost unless it is started"
    assert any("start that node first" in line for line in describe_assessment(found))


def test_a_node_whose_directory_was_read_is_not_called_silent() -> None:
    assert assess(1, [left("n1"), left("n2", boot=0)], ["n2", "n3"]).silent == ("n3",)


def test_superseded_replica_can_be_chosen_as_last_survivor() -> None:
    """The node on which the group was to be recovered is lost too."""
    found = assess(1, [left("n2", stopped=SUPERSEDED)], [])

    assert found.choice is not None


def test_recovery_from_former_incarnation_is_unsafe() -> None:
    """All three old replicas survive, and so every majority of them, but later writes are
    elsewhere."""
    held = [left(name, stopped=SUPERSEDED) for name in THREE]

    found = assess(1, held, ["n4"], former=True)

    assert not found.safe
    lines = describe_assessment(found)
    assert "LOST: every write since group 1 was last recovered" in "\n".join(lines)
    assert not any("no acknowledged write is lost" in line for line in lines)
    assert lines[-1].endswith("apply 1 --cluster ID --although-former")


def test_assessment_lists_kept_uncertain_and_lost_entries() -> None:
    lines = describe_assessment(assess(1, [left("n1", (2, 10), commit=8)], ["n2"]))

    assert lines == [
        "n1: replica 1 of 75757575, entry 10 of term 2, commit 8; running",
        "n2: no response, or no replica",
        "n3: no response, or no replica",
        "committed: entries up to 8 are known to be committed and will be kept",
        "uncertain: entries 9 to 10 of n1 will also be kept, but may never have been acknowledged "
        "or may have been rejected",
        "MAY BE LOST: acknowledged writes in entries 9 and later; the lost replicas may have held "
        "some, and the survivors have no way to tell",
        "MAY BE PARTLY LOST: transactions in those entries that also wrote keys in other groups",
        "versions: writes after the recovery get higher versions than any issued before, so a "
        "version that a client has read is never reused for another value, except for the "
        "versions of the uncertain entries; read those keys again before you rely on their "
        "versions",
        "to recover from n1, run: shardkv ctl recover apply 1 --cluster ID",
    ]


def test_entries_only_on_offline_node_are_not_reported_as_kept() -> None:
    """n1 wrote entries 7 to 12 as an isolated leader. A later leader committed different entries,
    and n2, which is offline, has those up to 9 in a snapshot."""
    away = left("n2", (3, 10), boot=0, commit=9)
    lines = describe_assessment(assess(1, [left("n1", (2, 12), commit=6), away], ["n3"]))

    assert "committed: entries up to 6 are known to be committed and will be kept" in lines
    assert any(line.startswith("uncertain: entries 7 to 12 of n1 ") for line in lines)
    assert any(
        "MAY BE LOST: acknowledged writes in entries 7 to 10 and beyond" in it for it in lines
    )


def test_assessment_mentions_versions_only_for_data_groups() -> None:
    certain = describe_assessment(assess(1, [left("n1", (2, 10), commit=10)], ["n2"]))
    controller = describe_assessment(assess(0, [left("n1", (2, 10))], ["n2"]))

    (line,) = [line for line in certain if line.startswith("versions: ")]
    assert line.endswith("never reused for another value"), "no uncertain entry is kept"
    assert not any(line.startswith("versions") for line in controller)


def test_no_survivor_suggests_abandon_or_restore() -> None:
    assert "shardkv ctl abandon 1" in describe_assessment(assess(1, [], ["n1"]))[-1]
    assert "shardkv restore" in describe_assessment(assess(0, [], ["n1"]))[-1], (
        "the controller cannot be abandoned"
    )


# What becomes of shards

G1, G2, G3 = GroupId(1), GroupId(2), GroupId(3)


def history(*owners: tuple[int, ...]) -> list[ShardConfig]:
    """Return configurations with these shard owners, starting at number 1."""
    made = History(len(owners[0]))
    for row in owners:
        made.then(*row, groups=(G1, G2, G3))
    return made.configs[1:]


def holding(at: int, *shards: tuple[int, str, int]) -> ReplicaStatus:
    """Return the leader of a group that is at configuration `at`."""
    held = tuple(ShardStatus(shard, phase, other, "") for shard, phase, other in shards)
    return ReplicaStatus(
        0, b"", 1, "leader", "", 1, "n1", 1, 1, 1, 0, (), (), (), config_number=at, shards=held
    )


def test_abandon_loses_owned_shards_and_keeps_incoming_ones() -> None:
    configs = history((1, 2, 2, 2), (1, 1, 1, 2))
    others = {
        G2: holding(2, (1, "leaving", 1), (2, "moving", 1), (3, "serving", 0)),
        G3: holding(2),
    }

    found = compute_losses(G1, configs, others)

    assert found.kept == ((1, G2), (2, G2))
    assert found.stale == ((1, G2),), (
        "the lost group may have taken over shard 1 and accepted writes"
    )
    assert (found.owned, found.awaited) == ((0,), ())


def test_shard_migrating_from_abandoned_group_is_lost() -> None:
    configs = history((1, 1), (2, 3))

    others = {G2: holding(2, (0, "arriving", 1)), G3: holding(2, (1, "serving", 0))}
    found = compute_losses(G1, configs, others)

    assert found.lost == (0,), "shard 1 has arrived"


def test_shard_reassigned_past_abandoned_group_is_lost() -> None:
    """The shard goes from group 2 to 1, and then to 3. Group 2 still has all its data, but the
    configurations assign it to group 3."""
    configs = history((2,), (1,), (3,))

    found = compute_losses(G1, configs, {G2: holding(2, (0, "leaving", 1)), G3: holding(3)})

    assert found.lost == (0,), "it is lost, although group 3 does not know that yet"
    assert found.at_previous_owner == ((0, G2),), "its data can still be saved from group 2"


def test_group_that_has_not_started_migration_keeps_its_shards() -> None:
    """The group would otherwise send the shard to the lost group and then receive it back."""
    configs = history((2, 2), (1, 1), (2, 1), (2, 1))

    found = compute_losses(G1, configs, {G2: holding(1, (0, "serving", 0), (1, "serving", 0))})

    assert found.lost == ()
    assert found.kept == ((1, G2),)
    assert found.stale == ()


def test_never_initialized_shard_is_not_lost() -> None:
    configs = history((2, 3))

    assert (
        compute_losses(G1, configs, {G2: holding(1, (0, "serving", 0)), G3: holding(0)}).lost == ()
    )
