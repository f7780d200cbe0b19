"""Tests for listing across all shards when replicas return arbitrarily small pages."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from random import Random

import pytest

from labrpc.errors import Unknown, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId, NodeId
from shardctrler.types import (
    ConfigNumber,
    Directory,
    GroupMember,
    GroupRecord,
    ShardConfig,
    ShardId,
    View,
)
from shardkv.client.engine.group_calls import Network
from shardkv.client.engine.leaders import Leaders
from shardkv.client.listing import ListOptions, ReadArguments
from shardkv.client.scan import PageFetcher, Scan
from shardkv.client.selection import select
from shardkv.client.user_keys import UserLists
from shardkv.common.limits import PAGE_BYTES_MAX
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Answer, Code, KeyVersion
from shardkv.errors import TooStale, Unavailable
from shardkv.protocol.consistency import reading
from shardkv.protocol.list_pages import (
    ListReply,
    ListRequest,
    ShardPage,
    decode_list,
    encode_list_reply,
)
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.reads import ReadFailureReason, ReadRejection
from tests.support.stores import group_info

SHARDS = 12
GIDS = (GroupId(1), GroupId(2))
HOP = 0.001


class Store:
    """Two groups with half of the shards each. Every member has all the rows of its group.

    Attributes:
        rows_max: The maximum number of rows in a page.
        shards_max: The maximum number of shards in a page. The others get `REPLY_FULL`.
        refusals: The refusal that a member returns instead of rows.
        dead: The unreachable members.
    """

    def __init__(self, rng: Random, count: int, value: bytes | None = None) -> None:
        self.rng = rng
        self.starts_max = SHARDS
        self.rows: dict[ShardId, list[ListEntry]] = {ShardId(s): [] for s in range(SHARDS)}
        self.all = [
            ListEntry(b"%06d" % key, KeyVersion(1), value)
            for key in sorted(rng.sample(range(10**6), count))
        ]
        for row in self.all:
            self.rows[ShardId(rng.randrange(SHARDS))].append(row)
        self.rows_max, self.shards_max = 1000, SHARDS
        self.varies = False  # the shard limit of each page is random, up to `shards_max`
        self.refusals: dict[str, ReadRejection] = {}
        self.dead: set[str] = set()
        self.leader: Address | None = None
        self.asked: list[str] = []
        self.arriving: ShardId | None = None
        """A shard that is migrating from the second group to the first, its configured owner."""
        self.asked_for_it: list[GroupId] = []
        groups = {gid: group_info(gid) for gid in GIDS}
        shards = tuple(GIDS[shard % 2] for shard in range(SHARDS))
        records = {
            gid: GroupRecord(
                groups[gid].uuid,
                1,
                tuple(GroupMember(NodeId(f"{gid}{name}"), f"{gid}{name}") for name in "abc"),
            )
            for gid in GIDS
        }
        self.view = View(ShardConfig(ConfigNumber(1), shards, groups), Directory(1, records))

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        self.asked.append(to)
        await asyncio.sleep(HOP)
        if to in self.dead:
            raise Unreachable("no connection")
        return encode_list_reply(self._answer(to, decode_list(body)))

    def _answer(self, to: str, request: ListRequest) -> ListReply:
        frame = request.options
        cursors = request.cursors or [request.after] * len(frame.shards)
        assert len(cursors) <= self.starts_max
        room = self.rng.randint(1, self.shards_max) if self.varies else self.shards_max
        parts: list[ShardPage | Answer | ReadRejection] = []
        found: list[tuple[ListEntry, int]] = []
        for at, (shard, after) in enumerate(zip(frame.shards, cursors, strict=True)):
            if shard == self.arriving:
                self.asked_for_it.append(frame.gid)
            if shard == self.arriving and frame.gid == GIDS[0] and self.view.config.number < 2:
                parts.append(Answer(Code.NOT_READY, (1, GIDS[1])))
            elif to in self.refusals:
                parts.append(self.refusals[to])
            elif at >= room:
                parts.append(ReadRejection(ReadFailureReason.REPLY_FULL))
            else:
                parts.append(ShardPage(1, False))
                rows = self.rows[shard]
                found += [(row, at) for row in rows if after is None or row.key > after]
        found.sort()
        most = min(frame.rows_max, self.rows_max)
        for _, at in found[most:]:
            parts[at] = ShardPage(1, True)
        columns = zip(*[row for row, _ in found[:most]], strict=True)
        return ListReply(False, False, *columns, applied=100, parts=parts)

    async def _view(self, refresh: bool, stale: bool) -> View:
        return self.view

    @property
    def network(self) -> Network:
        def members(view: View, gid: GroupId) -> Sequence[Address]:
            return [Address(member.address) for member in view.directory.members(gid)]

        leaders = Leaders(lambda _: (), lambda: None)
        if self.leader is not None:
            leaders.known |= dict.fromkeys(self.view.config.groups, self.leader)
        return Network(self, self.rng, self._view, members, leaders)

    def pages(
        self, consistency: str = "linearizable", max_age: float | None = None, timeout: float = 5.0
    ) -> PageFetcher:
        return PageFetcher(
            self.network, ListOptions(b"", False, reading(consistency, max_age), None, timeout)
        )

    async def list(self, pages: PageFetcher, limit: int | None = None) -> list[ListEntry]:
        shards = [ShardId(shard) for shard in range(SHARDS)]
        return [row async for chunk in Scan(pages, shards, None, limit).chunks() for row in chunk]


def run_scenario(scenario: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await scenario()

    run(main())


@pytest.mark.parametrize("seed", range(10))
def test_scan_returns_each_row_once_in_order_for_any_page_size(seed: int) -> None:
    async def scenario() -> None:
        rng = Random(seed)
        store = Store(rng, rng.choice([0, 1, 30, 300]))
        store.rows_max, store.shards_max = rng.choice([1, 3, 40, 1000]), rng.choice([1, 3, SHARDS])
        limit = rng.choice([None, 1, 10, 1000])

        assert await store.list(store.pages(timeout=60.0), limit) == store.all[:limit]

    run_scenario(scenario)


@pytest.mark.parametrize("seed", range(20))
def test_scan_has_no_duplicates_when_shard_cursors_differ(seed: int) -> None:
    """Shards with different cursors share a request, and its reply may end before some of those
    cursors."""

    async def scenario() -> None:
        store = Store(Random(seed), 600)
        store.rows_max, store.varies = Random(seed).choice([8, 12, 20]), True

        assert await store.list(store.pages(timeout=600.0)) == store.all

    run_scenario(scenario)


@pytest.mark.parametrize("gone", GIDS, ids=["the new owner", "the one before"])
def test_scan_continues_if_old_or_new_shard_owner_is_down(gone: GroupId) -> None:
    """Either the new owner is down and never received the shard, or it has received the shard and
    the previous owner, to which the scan was redirected, is shut down."""

    async def scenario() -> None:
        store = Store(Random(1), 300)
        shard, dead = ShardId(0), {f"{gone}{name}" for name in "abc"}
        config = store.view.config
        previous = tuple(GIDS[1] if s == shard else gid for s, gid in enumerate(config.shards))
        store.view = store.view._replace(config=replace(config, previous=previous))
        store.rows_max, store.arriving = 5, shard
        if gone == GIDS[0]:
            store.dead = dead
        found: list[ListEntry] = []
        async for chunk in Scan(store.pages(timeout=20.0), [shard], None, None).chunks():
            if not found:
                assert store.asked[-1].startswith("2")
            found += chunk
            if gone == GIDS[1]:
                store.dead, store.arriving = dead, None
        assert found == store.rows[shard]

    run_scenario(scenario)


def test_shards_omitted_from_full_reply_are_retried_immediately() -> None:
    async def scenario() -> None:
        store = Store(Random(1), 30)
        store.shards_max = 1
        began = asyncio.get_running_loop().time()

        await store.list(store.pages())

        assert asyncio.get_running_loop().time() - began < 2 * SHARDS * HOP

    run_scenario(scenario)


def test_spread_scan_rotates_across_replicas() -> None:
    async def scenario() -> None:
        store = Store(Random(2), 300)
        store.rows_max = 10
        await store.list(store.pages("spread"))
        assert len(set(store.asked)) == 6

    run_scenario(scenario)


def test_too_stale_scan_reports_age_of_freshest_replica() -> None:
    async def scenario() -> None:
        store = Store(Random(3), 30)
        for member, age in zip("abc", (9000, 4000, 6000), strict=True):
            for gid in GIDS:
                store.refusals[f"{gid}{member}"] = ReadRejection(ReadFailureReason.TOO_OLD, age)
        began = asyncio.get_running_loop().time()
        with pytest.raises(TooStale, match="4"):
            await store.list(store.pages("stale", 1.0, timeout=3.0))
        assert asyncio.get_running_loop().time() - began <= 3.0, (
            "backoff must not exceed the deadline"
        )

    run_scenario(scenario)


def test_scan_tries_next_member_if_leader_is_down() -> None:
    async def scenario() -> None:
        store = Store(Random(4), 30)
        store.leader, store.dead = Address("1b"), {"1b", "2b"}
        assert await store.list(store.pages()) == store.all
        of_the_first = [member for member in store.asked if member != "1b"]
        assert store.asked.count("1b") <= 2 and "1c" in of_the_first

    run_scenario(scenario)


@pytest.mark.parametrize("timeout", [0.5, 2.0])
def test_scan_fails_over_from_hung_leader_within_timeout(timeout: float) -> None:
    class Hung(Store):
        async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
            if to == self.leader:
                await asyncio.sleep(timeout)
                raise Unknown("no answer in time")
            return await super().call(to, method, body, timeout=timeout)

    async def main() -> None:
        store = Hung(Random(1), 20)
        store.leader = Address("1a")
        async with asyncio.timeout(timeout):
            assert await store.list(store.pages(timeout=timeout)) == store.all

    run(main())


def test_scan_times_out_if_all_members_are_down() -> None:
    async def scenario() -> None:
        store = Store(Random(5), 30)
        store.dead = {f"{gid}{name}" for gid in GIDS for name in "abc"}
        with pytest.raises(Unavailable, match="resume the listing after the last key"):
            await store.list(store.pages(timeout=1.0))

    run_scenario(scenario)


def test_scan_request_respects_shards_per_frame_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(PageFetcher, "shards_max", 2)

    async def scenario() -> None:
        store = Store(Random(6), 100)
        store.starts_max = 2
        assert await store.list(store.pages()) == store.all

    run_scenario(scenario)


def test_list_page_stops_at_byte_limit() -> None:
    async def scenario() -> None:
        store = Store(Random(7), 10, bytes(PAGE_BYTES_MAX // 3))
        lists = UserLists(store.network, SlotRouting(SHARDS), 5.0)
        how = ReadArguments(values=True, consistency="linearizable", max_age=None)
        page = await lists.page(select(b""), after=None, token=None, limit=100, arguments=how)
        assert list(page.rows) == store.all[:2] and page.token is not None

    run_scenario(scenario)


def test_newer_configuration_clears_scan_redirects() -> None:
    async def scenario() -> None:
        store = Store(Random(8), 200)
        store.rows_max, store.arriving = 5, ShardId(0)
        pages, found = store.pages(), list[ListEntry]()
        async for chunk in Scan(pages, list(store.rows), None, None).chunks():
            found += chunk
            if store.view.config.number == 1:
                assert store.asked_for_it == [GIDS[0], GIDS[1]], (
                    "the source group still has the shard"
                )
                newer = replace(store.view.config, number=ConfigNumber(2))
                store.view = View(newer, store.view.directory)
        assert found == store.all
        assert len(store.asked_for_it) > 2 and set(store.asked_for_it[2:]) == {GIDS[0]}

    run_scenario(scenario)
