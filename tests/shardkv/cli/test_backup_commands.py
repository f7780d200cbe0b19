"""Tests for `backup`, `restore`, `export --from` and `import --if-absent` on a simulated node."""

import asyncio
import json
import shutil
import signal
from collections.abc import Awaitable
from dataclasses import replace
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest

from labrpc.errors import Unknown
from raft.disk.data_store import ReplicaData
from raft.disk.records import NodeIdentity
from shardctrler.codec import decode_config
from shardctrler.settings import last_backup_time, last_point_time
from shardkv.access.table import encode_table
from shardkv.cluster.backup import files, manifest, service
from shardkv.cluster.backup.history import remote
from shardkv.cluster.backup.history.targets import LocalTarget
from shardkv.cluster.backup.replication import pending_plan
from shardkv.datadir import access_file, cluster_file, node_directory
from shardkv.group.statemachine.rows import CONFIG_KEY, decode_config_row
from shardkv.protocol import admin
from shardkv.protocol.backup import SETTINGS
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings import sources
from shardkv.util.wall_clock import wall_ms
from simulator.memory_backups import keys_of
from simulator.node import CLUSTER
from tests.support import users
from tests.support.buckets import directory_bucket
from tests.support.following import EPOCH
from tests.support.simulated_cli import SimulatedCli, simulated_cli

DAY = 86400
URL = "s3://history"


@pytest.fixture
def cli(tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with simulated_cli(capsys) as cli:
        cli.bucket = directory_bucket(monkeypatch)
        yield cli


def follow(cli: SimulatedCli, words: str, work: Awaitable, stop: int = signal.SIGTERM) -> None:
    """Run `backup --follow` until `work` is done."""
    task = cli.loop.create_task(work)
    task.add_done_callback(lambda _: cli.loop.signal_handlers.pop(stop)())
    cli.run(f"backup --follow {words}")
    task.result()


def exported(cli: SimulatedCli, backup: str, prefix: str) -> dict[str, str]:
    cli.run(f"export {prefix} keys.json --format json --from {backup}")
    keys = json.loads(Path("keys.json").read_text())
    Path("keys.json").unlink()
    return keys


def listed(cli: SimulatedCli) -> list[dict]:
    return cli.json("backup list history")["series"]


def seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def recorded_times(cli: SimulatedCli) -> tuple[int, int]:
    directory = cli.wait(cli.scene.controller.newest()).directory
    return last_backup_time(directory), last_point_time(directory)


@pytest.mark.long
def test_a_point_has_the_writes_up_to_its_last_second_and_no_later_one(cli: SimulatedCli) -> None:
    written = {}

    async def write() -> None:
        for number in range(70):
            written[f"n/{number}"] = cli.now()
            await cli.kv.put(f"n/{number}", "")
            await asyncio.sleep(0.08)

    follow(cli, "history --every 1.25", write())

    [series] = listed(cli)
    assert len(series["points"]) >= 4, "there must be a point in each quarter of a second"
    for point in series["points"]:
        assert cli.json(f"backup extract history {point} --at {point}")["made"] == point
        keys, time = exported(cli, point, "n/").keys(), seconds(point)
        assert keys <= {key for key, at in written.items() if at <= time}
        assert keys >= {key for key, at in written.items() if at <= time - 1.1}


def test_every_form_of_at_selects_its_point(cli: SimulatedCli) -> None:
    follow(cli, "history --every 2", asyncio.sleep(5), signal.SIGINT)
    [series] = listed(cli)
    first, second, last = series["points"][:3]
    [segment] = Path("history").glob(f"*/*-{first.replace('-', '').replace(':', '')}*")
    first_id = f"{series['name']}/{int(segment.name[:8])}"
    newest = series["points"][-1]
    cli.clock_error += seconds(last) - 0.5 - cli.now()

    for at, point in {
        "now": last,
        "1s ago": second,
        f"@{seconds(second) - 0.1}": first,
        first_id: first,
        "Latest": newest,
        "2100-01-01 00:00Z": newest,
    }.items():
        output = cli.run(f"backup extract history new --at '{at}'")
        assert files.read_manifest(Path("new")).made == point, at
        assert ("in the future" in output.err) == ("warning" in output.err) == ("2100-" in at)
        shutil.rmtree("new")
    assert first in cli.run("backup extract history new --at '1h ago'", 1).err
    assert "--at" in cli.run("backup extract history new --at soon", 2).err
    assert not list(Path().glob("new*"))


def test_a_listed_delete_is_undone_without_overwriting_newer_keys(cli: SimulatedCli) -> None:
    async def make_mistakes() -> None:
        await cli.kv.put_many({"user/1": "old", "user/2": "old", "x": "old"})
        await asyncio.sleep(2)
        await cli.kv.delete_prefix("user/")
        await cli.kv.delete_range("w", "y")
        await cli.kv.put("user/2", "new")
        await asyncio.sleep(1.5)

    follow(cli, "history --every 1", make_mistakes())
    prefix, range_ = listed(cli)[0]["deletes"]
    assert (prefix["prefix"], range_["start"], range_["end"]) == ("user/", "w", "y")
    text = cli.run("backup list history").out.replace('"', "'")
    assert f"prefix 'user/' follows point {prefix['after_point']}" in text
    assert "from 'w' to 'y'" in text

    cli.run(f"backup extract history before --at {prefix['after_point']}")
    cli.run("export user/ users --from before")
    cli.run("import users/keys.jsonl --if-absent")

    found = cli.wait(cli.kv.get_many([b"user/1", b"user/2", b"x"]))
    assert found == {b"user/1": b"old", b"user/2": b"new", b"x": None}


@pytest.mark.parametrize(("place", "count"), [("history", 1), ("file://history", 1), (URL, 2)])
def test_a_restart_continues_a_series_only_under_a_lock(cli: SimulatedCli, place, count) -> None:
    follow(cli, place, asyncio.sleep(1))
    cli.clock_error = 100
    follow(cli, place, asyncio.sleep(2))

    history = listed(cli)
    assert len(history) == count and all(series["points"] for series in history)
    assert [series["initial_keys"] for series in history] == [12] * count
    if count == 1:
        [gap] = history[0]["gaps"]
        assert tuple(gap) in pairwise(history[0]["points"])
        with LocalTarget(Path("history")).locked():
            assert "another process" in cli.run(f"backup {place} --follow", 5).err


def test_an_uploaded_point_equals_a_full_backup(cli: SimulatedCli, monkeypatch) -> None:
    monkeypatch.setattr(remote, "PART_BYTES", 500)
    monkeypatch.setattr(service, "CHUNK_BYTES_MAX", 300)
    keys = {f"k/{number}": "v" * number for number in range(50)}
    cli.wait(cli.kv.put_many(keys))

    uploaded = cli.json(f"backup {URL}")
    assert recorded_times(cli) == (pytest.approx(cli.now(), abs=2), 0)
    summaries = [cli.json("backup full"), cli.json(f"backup extract {URL} point")]

    assert [(one["name"], one["points"]) for one in listed(cli)] == [
        (uploaded["series"], [uploaded["made"]])
    ]
    expected = {"keys": 62, "shards": 6, "exact": True, "cluster": CLUSTER.hex()}
    for summary in summaries:
        assert summary.items() >= {**expected, "settings": {"heal": ["false"]}}.items()
        assert cli.json(f"backup verify {summary['backup']}") == summary
        assert exported(cli, summary["backup"], "k/") == keys
    full, point = (files.read_manifest(Path(name)) for name in ("full", "point"))
    assert replace(point, made=full.made, groups=full.groups) == full
    for field in ("gid", "uuid", "term", "newest_term", "nodes", "keys"):
        assert [getattr(g, field) for g in point.groups] == [getattr(g, field) for g in full.groups]


def test_ttls_count_down_in_a_backup_that_is_exported(cli: SimulatedCli, monkeypatch) -> None:
    cli.wait(cli.kv.put("{a} long", "", ttl=20))
    cli.wait(cli.kv.put("{a} short", "", ttl=3))
    written = cli.scene.cluster.nodes["n1"].wall()
    cli.run("backup full")
    monkeypatch.setattr("shardkv.cli.export_command.wall_ms", lambda: int(written + 4) * 1000)

    cli.run("export {a} keys --from full --keep-ttl")
    cli.run("export {a} table --from full --format jsonl")

    _, row, _ = map(json.loads, Path("keys/keys.jsonl").read_text().splitlines())
    assert 12_000 < row["expires_ms"] - wall_ms() < 17_500
    assert 15.5 < json.loads(Path("table").read_text())["ttl"] < 17.5


def test_a_backup_during_a_migration_has_every_key(cli: SimulatedCli) -> None:
    async def start_migration() -> None:
        cluster, controller = cli.scene.cluster, cli.scene.controller
        shard = cli.kv._internals.shard_of(b"first 0")
        source = (await controller.newest()).config.owner(shard)
        cluster.servers(3 - source)[0].rsm.pause_proposals()  # until the backup's release
        await controller.move(shard, 3 - source)

    cli.wait(start_migration())

    assert "finishing the migrations" in cli.run("backup full").err
    assert len(exported(cli, "full", "first")) == cli.json("backup verify full")["keys"] == 12


@pytest.mark.long
@pytest.mark.parametrize("is_following", [False, True])
def test_keep_days_keeps_the_start_of_its_window(cli: SimulatedCli, is_following: bool) -> None:
    for day, flag, left in (
        (0, "", [0]),
        (1, "", [0, 1]),
        (2, "", [0, 1, 2]),
        (2.99, "--keep-days 1", [0, 1, 2, 2.99]),  # The longest pause does not count.
        (3.01, "--keep-days 1", [1, 2, 2.99, 3.01]),
        (900, "--keep-days 2", [1, 2, 2.99, 3.01, 900]),
    ):
        cli.clock_error = day * DAY
        if is_following:
            follow(cli, f"{URL} {flag}", asyncio.sleep(1))
        else:
            cli.run(f"backup {URL} {flag}")
        assert [round((seconds(one["points"][0]) - EPOCH) / DAY, 2) for one in listed(cli)] == left


def test_keep_leaves_the_newest_backups(cli: SimulatedCli) -> None:
    made = []
    for cli.clock_error in (0, DAY, 2 * DAY):
        made.append(Path(cli.json("backup all --keep 2")["backup"]))
        assert [path for path in made if path.exists()] == made[-2:]
        assert recorded_times(cli) == (pytest.approx(cli.now(), abs=2), 0)


@pytest.mark.parametrize("words", ["all --keep 1", f"{URL} --keep-days 1"])
def test_a_backup_that_cannot_prune_succeeds_but_is_not_recorded(cli, monkeypatch, words) -> None:
    def refuse(*_, **__):
        raise PermissionError(13, "read-only")

    for cli.clock_error in (0, DAY / 2, 2 * DAY):
        cli.run(f"backup {words}")
    before, cli.clock_error = recorded_times(cli), 4 * DAY
    monkeypatch.setattr(remote.RemoteTarget, "delete", refuse)
    monkeypatch.setattr(Path, "rmdir", refuse)

    assert "read-only" in cli.run(f"backup {words}").err
    assert recorded_times(cli) == before


@pytest.mark.long
@pytest.mark.parametrize("place", ["full", URL])
def test_rate_slows_a_backup_down_even_beyond_wait(cli: SimulatedCli, place: str) -> None:
    for key in "abc":
        cli.wait(cli.kv.put(key, bytes(1_000_000)))
    began = cli.now()

    cli.run(f"backup {place} --rate 1 --wait 0.5")

    assert 1.5 < cli.now() - began < 4


@pytest.mark.parametrize("place", ["full", URL])
def test_a_backup_without_snapshots_fails_after_wait(cli: SimulatedCli, monkeypatch, place) -> None:
    monkeypatch.setattr(service, "STREAMS_MAX", 0)
    began = cli.now()

    assert "--wait" in cli.run(f"backup {place} --wait 1", 1).err

    assert 1 <= cli.now() - began < 2.5
    assert recorded_times(cli) == (0, 0)
    assert not list(Path().glob("full*"))
    cli.run(f"backup verify {place}", 1)


@pytest.mark.parametrize("damaged", [0, 1])
def test_damage_to_one_series_fails_the_commands_that_read_it(cli: SimulatedCli, damaged) -> None:
    uploads = [cli.json(f"backup {URL}") for cli.clock_error in (0, DAY)]
    assert [one["points"] for one in cli.json("backup verify history")["series"]] == [1, 1]
    [snapshot] = Path("history", uploads[damaged]["series"]).glob("group-2-*")
    snapshot.unlink()

    for words in ("list history", f"verify {URL}", "extract history new --at {made}"):
        assert snapshot.name in cli.run(f"backup {words.format(**uploads[damaged])}", 1).err

    assert list(Path().iterdir()) == [Path("history")]
    cli.run(f"backup extract history new --at {uploads[1 - damaged]['made']}")


def test_a_history_and_a_single_backup_are_not_mistaken_for_each_other(cli) -> None:
    cli.run(f"backup {URL}")
    cli.run("backup full")

    for line in (
        "restore history --data new",
        f"restore {URL} --data new",
        "export a b --from history",
    ):
        assert "backup extract" in cli.run(line, 1).err
    assert "single backup" in cli.run("backup extract full new", 1).err
    assert "s3://absent" in cli.run("backup list s3://user:secret@absent", 1).err


def test_an_archived_series_blocks_only_its_own_points(cli) -> None:
    follow(cli, f"{URL} --every 1", asyncio.sleep(6))
    cli.wait(cli.kv.put("late", "written"))
    cli.wait(asyncio.sleep(2))
    cli.run(f"backup {URL}")
    old, new = cli.json(f"backup list {URL}")["series"]
    cli.bucket.archived.append(old["name"])

    cli.run(f"backup extract {URL} newest")
    assert cli.bucket.refused_reads <= 2 < len(old["points"])
    listed = {one["name"]: one for one in cli.json(f"backup list {URL}")["series"]}

    assert list(exported(cli, "newest", "late")) == ["late"]
    assert (listed[old["name"]]["archived"], listed[new["name"]]["archived"]) == (True, False)
    assert listed[old["name"]]["points"] == old["points"]
    assert "archived" in cli.run(f"backup list {URL}").out
    assert "archive" in cli.run(f"backup extract {URL} old --at {old['points'][0]}", 1).err
    cli.bucket.archived[:] = [new["name"]]
    assert "archive" in cli.run(f"backup extract {URL} not-the-newest", 1).err


@pytest.mark.parametrize("protocol", ["sftp", "ftp", "https", "memory"])
def test_a_url_that_is_not_an_object_store_is_refused(cli, protocol: str) -> None:
    for verb in ("", "--follow", "list"):
        error = cli.run(f"backup {verb} {protocol}://user:secret@127.0.0.1/history", 2).err
        assert "s3://" in error and "secret" not in error


def test_a_misplaced_flag_or_argument_is_refused_before_anything_is_written(cli) -> None:
    flags = {"--keep 1", "--every 1", "--keep-days 1", "--at now", "--follow"}
    allowed = {
        "dir": {"--keep 1", "--follow"},
        "dir --follow": {"--every 1", "--keep-days 1", "--follow"},
        URL: {"--keep-days 1", "--follow"},
        "verify dir": set(),
        f"list {URL}": set(),
        "extract dir new": {"--at now"},
    }
    for form, own in allowed.items():
        for flag in sorted(flags - own):
            assert flag.split()[0] in cli.run(f"backup {form} {flag}", 2).err
    for words in ("a b", "-", "extract a", f"extract a {URL}", "memory://a", "nonesuch://a"):
        cli.run(f"backup {words}", 2)
    for every in (0.9, 301):
        cli.run(f"backup dir --follow --every {every}", 2)

    assert not any(Path().iterdir())


def test_a_restore_has_the_requested_layout_the_old_users_and_a_new_identity(cli) -> None:
    table = encode_table(users.TABLE)
    access = cli.wait(cli.scene.controller.set_access(table, expected=0))
    cli.run("backup full")
    old = files.read_manifest(Path("full"))
    groups = tuple(replace(group, newest_term=50 + group.gid) for group in old.groups)
    Path("full/manifest").write_bytes(manifest.encode(replace(old, groups=groups)))

    new = cli.json("restore full --data new --names a,b --replicas 1 --base-port 23000")

    assert (new["nodes"], new["groups"]) == (["a", "b"], [1, 2])
    assert new["cluster"] != old.cluster
    plan, first = pending_plan(Path("new/a")), sources.load(file=Path("new/a/node.yaml")).config
    assert (plan.replication_factor, plan.grows, first.heal) == (1, False, False)
    assert ":230" in first.client
    assert Path("new", cluster_file.GROWING).exists()

    async def check(node: str) -> None:
        identity = NodeIdentity(bytes.fromhex(new["cluster"]), node)
        databases = await node_directory.open_databases(Path("new", node), identity)
        try:
            logs = databases.log_store
            own = {gid for gid, nodes in plan.groups if nodes == (node,)}
            assert {record.gid for record in logs.replicas()} == own != set()
            for gid in own:
                assert logs.last(gid) == (groups[gid].index, groups[gid].term)
                assert logs.hard_state(gid).term > groups[gid].newest_term
                assert logs.record(gid).uuid.hex() != groups[gid].uuid
                if gid:
                    rows = ReplicaData(databases.data_disk, gid)
                    assert len(keys_of([rows])) == groups[gid].keys
                    config = decode_config(decode_config_row(rows.get(CONFIG_KEY)))
                    assert config.groups[gid].uuid == logs.record(gid).uuid
        finally:
            await databases.close()

    for node in new["nodes"]:
        assert access_file.read(Path("new", node)) == access
        asyncio.run(check(node))
    assert "not empty" in cli.run("restore full --data new", 1).err
    assert "conflicts" in cli.run("restore full --data other --names a --nodes 2", 2).err


def change_manifest(backup: str, **changes) -> None:
    changed = replace(files.read_manifest(Path(backup)), **changes)
    Path(backup, manifest.NAME).write_bytes(manifest.encode(changed))


def test_a_staggered_backup_restores_but_not_as_one_instant(cli: SimulatedCli) -> None:
    cli.run("backup old")
    change_manifest("old", exact=False)

    restored = cli.run("restore old --data new --json")

    assert json.loads(restored.out)["exact"] is False
    assert "not a point-in-time snapshot" in restored.err
    assert "not a point-in-time snapshot" in cli.run("backup verify old").out


def test_a_restore_that_drops_a_setting_is_partial(cli: SimulatedCli) -> None:
    cli.run("backup newer")
    change_manifest("newer", settings={"from_a_later_version": ("true",)})

    assert "NOT restored" in cli.run("restore newer --data new", 6).err


@pytest.mark.long
@pytest.mark.parametrize("omitted", ["hinted writes", "settings"])
def test_a_backup_that_lacks_something_is_partial_and_displaces_none(cli, omitted: str) -> None:
    cli.run("backup backups --keep 1")
    cli.wait(asyncio.sleep(2))
    call, recorded = cli.scene.transport.call, recorded_times(cli)

    async def omitting(to, method, body, *, timeout):
        if (omitted, method) == ("settings", SETTINGS):
            raise Unknown("lost")
        if (omitted, method) == ("hinted writes", HINT_STATUS):
            return admin.encode(HintQueueStatus("n1", ("cart/",), keys=1))
        return await call(to, method, body, timeout=timeout)

    cli.scene.transport.call = omitting

    assert omitted in cli.run("backup backups --keep 1", 6).err
    assert len(cli.json("backup list backups")["backups"]) == 2
    assert recorded_times(cli) == recorded
    assert omitted in cli.run(f"backup {URL}", 6).err
    assert recorded_times(cli) == recorded
