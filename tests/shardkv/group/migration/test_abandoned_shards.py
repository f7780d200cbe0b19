"""Tests for which group a new owner waits for before it re-creates a lost group's shard."""

import asyncio
from collections.abc import Mapping

import pytest

from raft.types import GroupId
from shardctrler.types import (
    RETIRED,
    ConfigNumber,
    Directory,
    GroupRecord,
    ShardConfig,
    View,
)
from shardkv.group.migration.abandoned import plan_abandon
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import AbandonTransfer
from tests.support.stores import S0, A, B, C, History, group_info


class Feed:
    """The history of one shard, as a list of owners. The last configuration abandons `lost`."""

    def __init__(self, *owners: int, lost: tuple[GroupId, ...]) -> None:
        made = History(1)
        for owner in owners:
            made.then(owner, groups=(A, B, C))
        last = made.configs[-1]
        made.configs[-1] = ShardConfig(
            last.number, last.shards, last.groups, last.previous, abandoned=lost
        )
        self.configs = made.configs
        self.number = last.number
        records = {gid: GroupRecord(group_info(gid).uuid, 1, ()) for gid in (A, B, C)}
        records |= {gid: GroupRecord(RETIRED, 1, ()) for gid in lost}
        self.view = View(last, Directory(1, records))
        self.silent = False

    async def config(self, number: ConfigNumber) -> ShardConfig | None:
        return None if self.silent else self.configs[number]


def due(feed: Feed, number: int, stands: Mapping[GroupId, int]) -> AbandonTransfer | None:
    """Return what C proposes, at configuration `number`, for the shard that it expects from B."""
    asked: list[GroupId] = []

    async def at_config(gid: GroupId) -> int:
        asked.append(gid)
        return stands[gid]

    record = ShardRecord(Phase.ARRIVING, ConfigNumber(number), peer=B)
    proposed = asyncio.run(
        plan_abandon(C, ConfigNumber(number), [(S0, record)], feed, at_config)  # type: ignore[arg-type]
    )
    assert asked == list(stands), "no other group may be queried"
    return proposed


@pytest.mark.parametrize(("stands", "begins"), [(1, False), (2, False), (3, True), (9, True)])
def test_reset_waits_for_the_owner_before_the_lost_group(stands: int, begins: bool) -> None:
    """That owner serves the shard until it applies configuration 2, which assigns it to the lost
    group. Once it has reached configuration 3, it no longer serves it. This holds even if it has
    since left."""
    feed = Feed(A, B, C, C, lost=(B,))
    assert A not in feed.view.config.departed, "the newest configuration does not name it"

    assert (due(feed, 3, {A: stands}) is not None) is begins


def test_reset_skips_back_over_several_lost_owners() -> None:
    feed = Feed(A, B, C, B, C, C, lost=(B,))
    assert due(feed, 5, {}) is not None, "C was the earlier owner, so no query is needed"

    two = Feed(C, A, B, C, C, lost=(A, B))
    assert due(two, 4, {}) is not None


def test_shard_owned_only_by_lost_groups_resets_without_a_query() -> None:
    assert due(Feed(B, C, C, lost=(B,)), 2, {}) is not None


def test_no_reset_without_the_config_history() -> None:
    feed = Feed(A, B, C, C, lost=(B,))
    feed.silent = True

    assert due(feed, 3, {}) is None
