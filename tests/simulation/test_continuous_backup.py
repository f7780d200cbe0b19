"""Tests for `backup --follow` on simulated clusters.

`python -m tests.simulation.test_continuous_backup 1 200` checks the points of many seeds.
"""

import asyncio
import errno
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from labrpc.errors import Refused
from labrpc.sim.loop import run
from raft.host import log_retention
from raft.host.host import CompactionConfig
from shardctrler.errors import ShardCtrlerError
from shardctrler.settings import last_backup_time, last_point_time
from shardkv.cluster.backup import cluster as backup_cluster
from shardkv.cluster.backup import holds, service
from shardkv.cluster.backup.completion import serve_completions
from shardkv.cluster.backup.create import BackupFailed
from shardkv.cluster.backup.history import catalog, follower, series_writer
from shardkv.cluster.backup.history.segments import RangeDelete
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.protocol import admin
from shardkv.protocol.backup import (
    DONE,
    HOLD,
    HOLD_MS_MAX,
    LOG,
    NEXT,
    OPEN,
    POINT,
    RELEASE,
    RETAIN,
    HoldGroups,
    NamedGroup,
    Positions,
    ReadLog,
    RetainLogs,
)
from tests.support.backup_runs import Scene, quiet_cluster, turmoil
from tests.support.following import History
from tests.support.one_node import in_virtual_time

SHORT_LOGS = CompactionConfig(log_entries_max=40, keep_entries=5)
CLUSTER_SIZES = (1, pytest.param(4, marks=pytest.mark.long))


def follow_in_turmoil(seed: int, directory: Path, starts: int) -> int:
    """Follow a cluster under faults with backups that die, and return the number of points."""

    async def main() -> int:
        async with quiet_cluster(f"follow/{seed}", compaction=SHORT_LOGS) as scene:
            history, rng = History(directory, scene.cluster), scene.cluster.chance.rng("restarts")
            history.clock_rate = 5  # Points are labeled in whole seconds.

            async with turmoil(scene):
                for _ in range(starts):
                    with suppress(ShardCtrlerError):
                        async with history.following(scene.access(), 0.2, resume=seed % 3 > 0):
                            await asyncio.sleep(rng.uniform(0.5, 2))
                            history.target.error = rng.choice([None, None, OSError("full")])
                            await asyncio.sleep(rng.uniform(0, 0.5))
                            history.target.error = None
                            await asyncio.sleep(rng.uniform(0, 1))
        return await history.check_every_point()

    return run(main(), seed=f"follow/{seed}")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_every_point_is_the_state_at_one_instant(seed: int, tmp_path: Path) -> None:
    assert follow_in_turmoil(seed, tmp_path, starts=3) > 0


def with_history(
    test: Callable[[Scene, History, pytest.MonkeyPatch], Awaitable[None]], sizes=CLUSTER_SIZES
):
    """Run a test on a cluster with short logs, and check all points afterward."""

    def run_test(nodes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        async def main() -> None:
            async with quiet_cluster(test.__name__, nodes=nodes, compaction=SHORT_LOGS) as scene:
                history = History(tmp_path / "history", scene.cluster)
                await test(scene, history, monkeypatch)
                await history.check_every_point()

        run(main(), seed=test.__name__)

    return pytest.mark.parametrize("nodes", sizes)(run_test)


with_replicated_history = partial(with_history, sizes=CLUSTER_SIZES[1:])
"""Like `with_history`, without the quick run on one node."""


async def write_many_entries(scene: Scene, value: bytes = b"") -> None:
    """Write enough for the logs to be compacted, and give the nodes time for that."""
    for number in range(160):
        await scene.kv.put(b"key %d" % number, value)
    await asyncio.sleep(1.5)


def snapshots_of(history: History, gid: int) -> int:
    return len(list(history.directory.glob(f"*/group-{gid}-*.rows")))


def longest_log(scene: Scene) -> int:
    logs = [replica.core.log for _, replica in scene.cluster.replicas()]
    return max(log.last.index - log.start.last.index for log in logs)


@pytest.mark.long
@with_history
async def test_the_list_shows_the_last_point_before_a_prefix_delete(scene, history, patch):
    await scene.kv.put_many({b"user/{one shard}%d" % number: b"old" for number in range(30)})
    async with history.following(scene.access()):
        await history.next_point()
        await scene.kv.delete_prefix(b"user/")
        await history.next_point()
        await scene.kv.delete_range(b"a", b"c")
        await scene.kv.delete(b"user/0")  # is not listed
        await history.next_point()

    summary = catalog.summarize(history.target, history.series)[0]

    [(first, before), (second, _)] = summary.deletes
    assert first == RangeDelete(b"user/".hex(), "", None)
    assert (second.start, second.end) == (b"a".hex(), b"c".hex())
    assert not summary.gaps
    for time, count in ((before.time, 30), (summary.points[-1], 0)):
        keys = await history.extract(catalog.select(history.target, history.series, time))
        assert sum(key.startswith(b"user/") for key in keys) == count
    after = summary.points[summary.points.index(before.time) + 1]
    assert len(await history.extract(catalog.select(history.target, history.series, after))) < 42


@with_history
async def test_a_restarted_backup_continues_without_a_new_snapshot(scene, history, patch):
    async with history.following(scene.access()):
        await history.next_point()
    await write_many_entries(scene, b"while it was down")
    [series] = history.series
    (leftover := history.directory / series.name / "00000099.segment.0123abcd.partial").touch()
    (foreign := leftover.with_name("notes.partial")).touch()

    async with history.following(scene.access()):
        point = await history.next_point()

    assert (len(history.series), snapshots_of(history, 1), leftover.exists()) == (1, 1, False)
    assert foreign.exists()
    assert (await history.extract(point))[b"key 7"] == b"while it was down"


@pytest.mark.parametrize("limit", ["bytes", "time", "disk"])
@pytest.mark.parametrize("nodes", CLUSTER_SIZES)
def test_nodes_stop_retaining_the_log_for_a_dead_backup(
    limit, nodes, tmp_path, monkeypatch
) -> None:
    if limit == "bytes":
        monkeypatch.setattr(log_retention, "BYTES_MAX", 1000)
    if limit == "time":
        monkeypatch.setattr(log_retention, "EXPIRY_SECONDS", 1.0)

    async def main() -> None:
        async with quiet_cluster("dead", nodes=nodes, compaction=SHORT_LOGS) as scene:
            history = History(tmp_path, scene.cluster)
            async with history.following(scene.access()):
                await history.next_point()
            for node in scene.cluster.nodes.values() if limit == "disk" else ():
                node.host.log_retention.has_spare_space = lambda: False
            await write_many_entries(scene, b"lost from the log")
            assert longest_log(scene) <= SHORT_LOGS.log_entries_max

            history.clock_error = 3600
            async with history.following(scene.access()):
                point = await history.next_point()

            assert (snapshots_of(history, 0), snapshots_of(history, 1)) == (1, 2)
            assert (await history.extract(point))[b"key 7"] == b"lost from the log"
            assert len(catalog.summarize(history.target, history.series)[0].gaps) == 1
            await history.check_every_point()

    run(main(), seed="dead")


@pytest.mark.long
@with_history
async def test_a_failing_target_holds_no_writer_and_loses_no_entry(scene, history, patch):
    async with history.following(scene.access()):
        await history.next_point()
        history.target.error = OSError(errno.ENOSPC, "No space left on device")
        await asyncio.sleep(2)
        scene.transport.methods.clear()
        await write_many_entries(scene, b"late")
        await asyncio.sleep(6)
        assert not {HOLD, POINT} & {*scene.transport.methods}
        history.target.error = None
        point = await history.next_point()

    assert (await history.extract(point))[b"key 7"] == b"late"
    assert snapshots_of(history, 1) == 1
    assert "No space left" in history.lines[-2] and "points resumed" in history.lines[-1]


@pytest.mark.long
@with_history
async def test_failing_snapshots_are_retried_less_and_less_often(scene, history, patch):
    create = history.target.create

    def only_segments(series, name):
        if name.endswith(".rows"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return create(series, name)

    history.target.create = only_segments
    async with history.following(scene.access()):
        await asyncio.sleep(20)
        assert scene.transport.methods.count(OPEN) <= 3 * 7
        history.target.create = create
        await history.next_point()


@pytest.mark.long
@with_history
async def test_the_log_is_copied_while_a_slow_snapshot_is(scene, history, patch):
    patch.setattr(log_retention, "BYTES_MAX", 3000)
    patch.setattr(series_writer, "SEGMENT_BYTES", 500)
    call, is_slow = scene.transport.call, asyncio.Event()

    async def slow_chunks(to, method, body, *, timeout):
        if method == NEXT:
            await is_slow.wait()
        return await call(to, method, body, timeout=timeout)

    scene.transport.call = slow_chunks
    async with history.following(scene.access()):
        for number in range(200):
            await scene.kv.put(b"key %d" % number, b"")
            await asyncio.sleep(0.04)
        assert not history.points
        is_slow.set()
        point = await history.next_point()

    assert snapshots_of(history, 1) == 1
    assert b"key 199" in await history.extract(point)


@pytest.mark.long
@with_history
async def test_points_continue_while_groups_join_and_leave(scene, history, patch):
    async with history.following(scene.access()):
        await history.next_point()
        await scene.controller.join([scene.cluster.joining(3)])
        await history.next_point(4)
        for server in scene.cluster.servers(1):  # The group keeps its shards for now.
            patch.setattr(server.rsm, "resume_proposals", lambda: None)
            server.rsm.pause_proposals()
        await scene.controller.leave([1])
        assert len(await history.extract(await history.next_point(4))) == 12
        patch.undo()
        point = await history.next_point(4)

    assert b"first 1" in await history.extract(point)
    assert [snapshots_of(history, gid) for gid in range(4)] == [1, 1, 1, 1]


@pytest.mark.long
@with_replicated_history
async def test_logs_are_copied_but_no_point_is_made_without_a_quorum(scene, history, patch):
    async with history.following(scene.access()):
        await history.next_point()
        down = [scene.cluster.nodes[name] for name in ("n1", "n4")]  # two voters of group 1
        for node in down:
            node.kill()
        await asyncio.sleep(2)
        before = len(history.points)
        await asyncio.sleep(8)
        assert len(history.points) == before
        assert "no new point" in history.lines[-1]
        for node in down:
            await node.start()
        await history.next_point()


@pytest.mark.long
@with_replicated_history
async def test_two_backups_of_one_cluster_both_get_points(scene, history, patch):
    async with (
        history.following(scene.access(), resume=False),
        history.following(scene.access(), resume=False),
    ):
        await write_many_entries(scene)
        await asyncio.sleep(3)

    assert [len(series.points) > 2 for series in history.series] == [True, True]
    assert b"key 159" in await history.extract(catalog.select(history.target, history.series))


@pytest.mark.long
@with_history
async def test_a_series_continues_until_its_successor_has_a_point(scene, history, patch):
    patch.setattr(follower, "SERIES_SECONDS", 3.0)
    async with history.following(scene.access(), keep=5.0):
        for number in range(34):
            await scene.kv.put(b"key", b"%d" % number)
            await asyncio.sleep(0.5)

    with_points = [series for series in history.series if series.points]
    for older, newer in pairwise(with_points):
        assert older.points[-1].time == newer.points[0].time
    assert any(line.startswith("pruned series") for line in history.lines)
    assert with_points[0].points[0].time <= history.now() - 5
    verified = await history.verify()
    assert not any(one.damage for one in verified)
    assert all(one.comparisons == 3 for one in verified[2:])
    assert len(scene.cluster.leader(1).host.log_retention._readers) <= 2


@with_history
async def test_a_point_may_need_several_pages_and_segments(scene, history, patch):
    patch.setattr(service, "PAGE_BYTES", 400)
    patch.setattr(series_writer, "SEGMENT_BYTES", 200)
    call, written = scene.transport.call, []

    async def write_around_point(to, method, body, *, timeout):
        if method in (POINT, HOLD):  # before the point, and before the controller's position
            for _ in range(6):
                written.append(b"key %d" % len(written))
                await scene.kv.put(written[-1], bytes(100))
        return await call(to, method, body, timeout=timeout)

    scene.transport.call = write_around_point
    async with history.following(scene.access()):
        point = await history.next_point(3)

    assert (await history.extract(point)).keys() >= set(written[:18])
    assert point.at > history.points[0].at + 2
    assert snapshots_of(history, 1) == snapshots_of(history, 2) == 1


@pytest.mark.long
@pytest.mark.parametrize("is_first_attempt_stored", [False, True])
@in_virtual_time
async def test_a_group_starts_over_after_a_failed_snapshot(is_first_attempt_stored, tmp_path):
    """The entries that followed the failed snapshot belong to neither the old nor the new one."""
    async with quiet_cluster("over", nodes=1, groups=1, joined=1) as scene:
        history, call = History(tmp_path, scene.cluster), scene.transport.call
        failing = []

        async def hindered(to, method, body, *, timeout):
            if method in failing and (method == NEXT or admin.decode(ReadLog, body).gid):
                failing.remove(method)
                for _ in range(3):
                    await scene.kv.append(b"log", b"x")
                    await asyncio.sleep(0.3 * (method == NEXT))
                raise Refused("OUT_OF_RANGE", "gone")
            return await call(to, method, body, timeout=timeout)

        scene.transport.call = hindered
        async with history.following(scene.access(), every=0.5 if is_first_attempt_stored else 4):
            await asyncio.sleep(0.9)
            failing += [LOG, NEXT]
            point = await history.next_point()

    assert (await history.extract(point))[b"log"] == b"x" * 6
    await history.check_every_point()


@in_virtual_time
async def test_points_resume_after_a_group_is_recovered(tmp_path: Path) -> None:
    async with quiet_cluster(
        "recovered", groups=1, joined=1, placement={0: ["n1"], 1: ["n1", "n2"]}, nodes=2
    ) as scene:
        history, rng = History(tmp_path, scene.cluster), scene.cluster.chance.rng("recovery")
        async with history.following(scene.access()):
            await history.next_point()
            scene.cluster.nodes["n2"].kill()
            await asyncio.sleep(3)
            recovery = RecoveryProcedure(scene.transport, {"n1": "n1"}, rng, print)
            await recovery.apply(scene.controller, 1, deadline=30)
            await scene.kv.put(b"key", b"after the recovery")
            point = await history.next_point()

    assert (await history.extract(point))[b"key"] == b"after the recovery"
    assert (snapshots_of(history, 0), snapshots_of(history, 1)) == (1, 2)


@with_history
async def test_a_backup_outlasts_an_outage_of_the_whole_cluster(scene, history, patch):
    async with history.following(scene.access()):
        await history.next_point()
        for node in scene.cluster.nodes.values():
            node.kill()
        await asyncio.sleep(35)
        assert "no new point" in history.lines[-1]
        for node in scene.cluster.nodes.values():
            await node.start()
        await history.next_point()

    assert snapshots_of(history, 1) == 1


@with_history
async def test_a_series_keeps_the_last_settings_if_no_node_reports_any(scene, history, patch):
    patch.setattr(follower, "SERIES_SECONDS", 0.0)
    replies = iter([{"heal": ("false",)}])

    async def settings():
        return next(replies, None)

    async with history.following(scene.access(), settings=settings):
        await asyncio.sleep(3)

    assert len({point.series.name for point in history.points}) > 1
    for point in history.points:
        assert point.series.header(history.target, point.at).point.settings == {"heal": ("false",)}


@with_history
async def test_a_node_does_not_continue_a_different_log(scene, history, patch):
    leader = scene.cluster.leader(1)
    replica = leader.host.replicas[1]
    good = ReadLog(1, replica.uuid, *replica.store.applied, 0)
    for bad in (good._replace(term=good.term + 1), good._replace(uuid=bytes(16))):
        with pytest.raises(Refused, match="different"):
            await scene.transport.call(leader.address, LOG, admin.encode(bad), timeout=1)


@pytest.mark.long
@with_history
async def test_a_snapshot_that_a_restart_interrupts_is_taken_again(scene, history, patch):
    call = scene.transport.call

    async def stalled(to, method, body, *, timeout):
        await asyncio.sleep(100 * (method == NEXT))
        return await call(to, method, body, timeout=timeout)

    scene.transport.call = stalled
    async with history.following(scene.access()):
        await asyncio.sleep(1.5)
    assert len(history.series[0].segments) > 1, "segments are written even without a point"
    scene.transport.call = call

    async with history.following(scene.access()):
        assert b"first 1" in await history.extract(await history.next_point())


@pytest.mark.long
@with_history
async def test_nodes_retain_what_is_not_stored_until_the_backup_is_done(scene, history, patch):
    call, retained = scene.transport.call, []

    async def recording(to, method, body, *, timeout):
        if method == RETAIN:
            retained.append({log.gid: log.index for log in admin.decode(RetainLogs, body).logs})
        return await call(to, method, body, timeout=timeout)

    scene.transport.call = recording
    async with history.following(scene.access()):
        await asyncio.sleep(0.5)
        await scene.kv.put(b"key", b"stored")
        point = await history.next_point()
        history.target.error = OSError("full")
        await scene.kv.put(b"key", b"only fetched")
        await asyncio.sleep(1.5)
    stored = point.series.header(history.target, point.at).positions
    assert retained[-1] == {position.gid: position.index for position in stored}

    history.target.error = None
    async with aclosing(history.follower(scene.access())) as once:
        await once.start(resume=False)
        await once.take_one(5)
    assert retained[-1] == {}


@pytest.mark.long
@with_history
async def test_no_two_points_have_the_same_time(scene, history, patch):
    for _ in range(2):
        async with history.following(scene.access(), every=0.3):
            await history.next_point()

    assert all(earlier.time < later.time for earlier, later in pairwise(history.points))


@pytest.mark.long
@with_history
async def test_a_restart_continues_the_newest_own_series_that_has_points(scene, history, patch):
    async def started(resume: bool = False, has_point: bool = True, **changes) -> str:
        async with aclosing(history.follower(scene.access(), **changes)) as running:
            await running.start(resume=resume)
            if has_point:
                await running.take_one(5)
            return running.current.name

    _, newest, _ = [await started() for history.clock_error in (0, 100, 9000)]
    history.clock_error = 200
    await started(has_point=False)
    await started(cluster_id="ff" * 16)

    assert await started(resume=True) == newest


@pytest.mark.long
@with_history
async def test_the_age_of_a_series_counts_across_restarts(scene, history, patch):
    for history.clock_error, count in ((0, 1), (86_380, 1), (86_400, 2)):
        async with history.following(scene.access()):
            await asyncio.sleep(0.9)
        assert len(history.series) == count


@pytest.mark.long
@with_history
async def test_a_series_ends_when_its_log_outgrows_its_snapshots(scene, history, patch):
    patch.setattr(follower, "SERIES_LOG_BYTES", 1000)
    for size, count in ((20_000, 1), (15_000, 1), (15_000, 2)):
        await scene.kv.put(b"key", bytes(size))
        async with history.following(scene.access()):
            await asyncio.sleep(0.9)
        assert len(history.series) == count


@pytest.mark.long
@with_history
async def test_a_damaged_series_is_not_continued(scene, history, patch):
    async with history.following(scene.access()):
        await history.next_point()
    [old] = history.series
    next(history.directory.glob("*/group-1-*")).write_bytes(b"")

    async with history.following(scene.access()):
        await asyncio.sleep(5)

    assert history.series[1].points[-1].time > history.series[0].points[-1].time
    assert any("beginning a new series" in line and "group-1-" in line for line in history.lines)
    shutil.rmtree(history.directory / old.name)


@pytest.mark.long
@with_history
async def test_a_series_whose_first_segment_disappears_is_replaced(scene, history, patch):
    patch.setattr(follower, "RECORD_SECONDS", 1.0)
    async with history.following(scene.access()) as running:
        await history.next_point()
        old = running.current.name
        history.target.delete(old, "00000001-noted.segment")
        scene.transport.methods.clear()
        await asyncio.sleep(1.5)
        assert DONE not in scene.transport.methods, "monitoring must not count a lost point"
        await asyncio.sleep(3.5)
        assert running.current.name != old
    shutil.rmtree(history.directory / old)


@pytest.mark.long
@pytest.mark.parametrize("obstacle", ["large entries", "lagging follower"])
def test_a_poll_catches_up_without_a_point(obstacle: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(series_writer, "SEGMENT_BYTES", 500_000)

    async def main() -> None:
        async with quiet_cluster("poll", joined=1) as scene:
            history, access = History(tmp_path, scene.cluster), scene.access()
            async with history.following(access) as running:
                await history.next_point()
                writer, (first, _) = running.current, (await access.survey()).replicas(1, b"")[0]
            if obstacle == "lagging follower":
                scene.cluster.network.isolate(first, [*scene.cluster.nodes])
            for number in range(4):
                await scene.kv.put(b"small", b"%d" % number)
                await scene.kv.put(b"large", bytes(300_000))
            await asyncio.sleep(0.2)

            await writer.poll(await access.survey())

            assert writer._logs[1].fetched.index == scene.cluster.watchers[1].max_applied

    run(main(), seed="poll")


@with_history
async def test_a_snapshot_survives_a_slow_upload(scene, history, patch):
    patch.setattr(service, "IDLE_SECONDS", 2.0)
    patch.setattr(service, "CHUNK_BYTES_MAX", 300)
    patch.setattr(backup_cluster, "KEEPALIVE_SECONDS", 1.0)
    access = scene.access()
    source = await access.open_snapshot(await access.survey(), 1, b"")

    async with aclosing(access.chunks(source)) as chunks:
        first = await anext(chunks)
        await asyncio.sleep(5)
        assert await anext(chunks) != first


@with_history
async def test_a_single_backup_gives_up_if_the_log_outruns_its_snapshots(scene, history, patch):
    patch.setattr(service, "CHUNK_BYTES_MAX", 100)
    call = scene.transport.call

    async def hindered(to, method, body, *, timeout):
        if method == LOG:
            raise Refused("OUT_OF_RANGE", "compacted")
        await asyncio.sleep(0.5 * (method == NEXT))
        return await call(to, method, body, timeout=timeout)

    scene.transport.call = hindered
    async with aclosing(history.follower(scene.access())) as once:
        await once.start(resume=False)
        with pytest.raises(BackupFailed, match="log after it was compacted"):
            await asyncio.wait_for(once.take_one(3), 20)

    assert snapshots_of(history, 1) == 0


@pytest.mark.long
@with_history
async def test_a_continuous_backup_leaves_budget_for_a_full_one(scene, history, patch):
    patch.setattr(holds, "BURST_SECONDS", 0.6)
    call = scene.transport.call

    async def slow_release(to, method, body, *, timeout):
        await asyncio.sleep(0.04 * (method == RELEASE))
        return await call(to, method, body, timeout=timeout)

    scene.transport.call = slow_release
    async with history.following(scene.access()):
        await asyncio.sleep(15)
        to, request = scene.cluster.leader(1).address, HoldGroups((NamedGroup(1, b""),), 0)

        assert (await scene.access().call(to, HOLD, Positions, request)).budget_ms >= HOLD_MS_MAX


@pytest.mark.long
@with_history
async def test_a_backup_whose_directory_is_deleted_stops(scene, history, patch):
    """A supervisor then restarts it, with a new series."""
    running = history.follower(scene.access())
    await running.start(resume=True)
    following = asyncio.ensure_future(running.run())
    await history.next_point()
    shutil.rmtree(history.directory / running.current.name)

    with pytest.raises(FileNotFoundError):
        await asyncio.wait_for(following, 5)
    await running.aclose()


@pytest.mark.long
@with_history
async def test_a_durable_point_is_recorded_for_monitoring(scene, history, patch):
    for node in scene.cluster.nodes.values():
        serve_completions(node.transport, node.assembly.client, history.now)
    async with history.following(scene.access()):
        await history.next_point()

    directory = (await scene.controller.newest()).directory
    assert last_point_time(directory) > history.now() - 5
    assert last_backup_time(directory) == 0, "a point must not hide a failing daily backup"


@pytest.mark.long
@pytest.mark.parametrize(
    ("groups", "delay", "age_max"), [(2, 0.03, 15), (2, 0.1, 45), (100, 0.0, 15)]
)
def test_points_stay_fresh_over_slow_links_and_with_many_groups(groups, delay, age_max, tmp_path):
    """With a delay of 0.1 s each way, a point takes twice the nodes' budget for 10 seconds."""

    async def main() -> None:
        async with quiet_cluster("fresh", groups=groups, joined=groups) as scene:
            history, call = History(tmp_path, scene.cluster), scene.transport.call

            async def delayed(to, method, body, *, timeout):
                await asyncio.sleep(delay)
                reply = await call(to, method, body, timeout=timeout)
                await asyncio.sleep(delay)
                return reply

            scene.transport.call = delayed
            async with history.following(scene.access(), every=10):
                for number in range(3000 if delay else 400):
                    await scene.kv.put(b"key %d" % (number % 20), b"")
                    await asyncio.sleep(0.03)
                times = [*(point.time for point in history.points), history.now()]
            assert max(later - earlier for earlier, later in pairwise(times)) < age_max
            assert await history.check_every_point() > 1

    run(main(), seed="fresh")


if __name__ == "__main__":
    first, last = map(int, sys.argv[1:])
    total = 0
    for each in range(first, last + 1):
        with tempfile.TemporaryDirectory() as place:
            total += follow_in_turmoil(each, Path(place), starts=2 if each % 4 == 0 else 1)
        print(f"seed {each} passed; {total} points so far", flush=True)
