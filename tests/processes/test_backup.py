"""Tests for backup and restore on real processes, with concurrent writes, kills and bad input."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import shardkv
from labrpc.errors import RpcError
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from raft.types import GroupId
from shardkv import aio
from shardkv.cluster.backup import files
from shardkv.cluster.backup.history import catalog
from shardkv.cluster.backup.history.targets import LocalTarget
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Answer, Code, SessionId
from shardkv.group.statemachine.epochs import EPOCH_SIZE
from shardkv.protocol import admin
from shardkv.protocol.admin import Empty
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import TOKEN_BYTES, IdempotencyKey, Mutation, Op, OpenSession
from shardkv.protocol.kv import KV, Status, decode_reply, encode_frame
from shardkv.util.text import quoted
from tests.support.load import Load
from tests.support.platforms import needs_linux
from tests.support.processes import (
    PROGRAM,
    ROOT,
    Cluster,
    ProgramResult,
    environment,
    free_base_port,
    replicas_in,
    run,
    run_program,
    running,
    wait_for,
)

pytestmark = pytest.mark.long

SHARDS = 8
KEYS = {b"key %d" % number: b"value %d" % number * (1 + number % 50) for number in range(400)}
BULK = b"x" * 100_000
ROUTING = SlotRouting(SHARDS)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes, two groups, with keys."""
    with running(tmp_path_factory.mktemp("backup"), groups=2, shards=SHARDS) as cluster:
        run(fill(cluster))
        yield cluster


async def fill(cluster: Cluster) -> None:
    async with aio.connect(cluster.endpoints) as kv:
        await asyncio.gather(*(kv.put(key, value) for key, value in KEYS.items()))
        await asyncio.gather(*(kv.put(b"big %d" % n, BULK) for n in range(40)))


def refused(done: ProgramResult, status: int, *words: str) -> None:
    assert done.status == status, done
    assert done.out == b""
    line = done.err.strip().splitlines()[-1]
    for word in words:
        assert word in line, line


@pytest.fixture(scope="module")
def backup(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of the shared cluster, taken once."""
    directory = tmp_path_factory.mktemp("made") / "backup"
    done = cluster.cli("backup", str(directory))
    assert done.status == 0, done
    assert done.out.startswith(b"backup ")
    return directory


def restored(backup: Path, directory: Path, *flags: str) -> Cluster:
    """Restore a backup into a new cluster, without starting it."""
    directory.mkdir(exist_ok=True)
    new = Cluster(directory, groups=2, shards=SHARDS)
    port = ("--base-port", str(free_base_port(4)))
    done = run_program("restore", str(backup), "--data", str(new.data), *port, *flags)
    assert done.status == 0, done
    return new


def start(new: Cluster) -> None:
    """Run `up`, which first replicates every group to all of its nodes."""
    new.begin("--nodes", "3")
    wait_for(lambda: "ready" in new.lines() or new.up.poll() is not None, "all copied", 90)
    new.wait_ready()


async def ask(cluster: Cluster, command: Mutation | OpenSession) -> Answer:
    """Send a raw request to the group that serves the shard, bypassing the clerk."""
    transport = GrpcTransport(cluster.cluster, "raw")
    try:
        async with asyncio.timeout(20):
            while True:
                for gid in (1, 2):
                    for address in cluster.endpoints:
                        frame = encode_frame(GroupId(gid), 0, [encode(command)])
                        body = await transport.call(Address(address), KV, frame, timeout=5)
                        reply = decode_reply(body)
                        answer = reply.results[0] if reply.status is Status.ANSWERED else None
                        if isinstance(answer, Answer) and answer.code is not Code.WRONG_GROUP:
                            return answer
    finally:
        await transport.close()


@pytest.mark.timeout(180)
def test_a_cluster_is_backed_up_under_load_and_restored(cluster: Cluster, tmp_path: Path) -> None:
    """The restored cluster has every key that was acknowledged before the backup.

    It gets a new cluster ID and grows to all its voters. Nodes and clients of either cluster reject
    the other.
    """

    async def under_load() -> int:
        async with Load(cluster.endpoints, clients=4) as load:
            await load.wait_for_operations(100)
            loop = asyncio.get_running_loop()
            done = await loop.run_in_executor(
                None, lambda: cluster.cli("backup", str(tmp_path / "b"), "--json")
            )
            assert done.status == 0, done
            assert json.loads(done.out)["keys"] >= len(KEYS)
            await load.wait_for_operations(100)
            await load.finish()
            return load.acknowledged

    assert run(under_load()) > 200
    assert not (tmp_path / "b.partial").exists()
    verified = run_program("backup", "verify", str(tmp_path / "b"))
    assert verified.status == 0, verified

    new = restored(tmp_path / "b", tmp_path / "new")
    try:
        start(new)
        assert new.cluster != cluster.cluster
        with shardkv.connect(new.endpoints) as kv:
            for key, value in KEYS.items():
                assert kv.get(key) == value
            key, value = next(iter(KEYS.items()))
            assert kv.put(key, value, if_version=1) > EPOCH_SIZE, "version 2 may already be in use"
            kv.put("after", "the restore")
        run(grown(new))
        assert not (new.data / "growing").exists()
        run(check_mutual_rejection(cluster, new))
        assert new.interrupt() == 0
        start(new)  # it must be reachable after a restart
        with shardkv.connect(new.endpoints) as kv:
            assert kv.get("after") == b"the restore"
    finally:
        new.close()


async def grown(new: Cluster) -> None:
    async with new.status_poller() as poller:
        await poller.wait_caught_up()
        await poller.until(
            lambda seen: all(
                len(list(replicas_in(seen, gid))) == 3
                and all(len(replica.voters) == 3 for _, replica in replicas_in(seen, gid))
                for gid in (0, 1, 2)
            ),
            "three voters a group",
        )


async def check_mutual_rejection(old: Cluster, new: Cluster) -> None:
    """Check that each cluster rejects a process of the other, whichever side connects."""
    for mine, theirs in ((old, new), (new, old)):
        transport = GrpcTransport(mine.cluster, "stranger")
        try:
            with pytest.raises(RpcError, match="mismatch"):
                await transport.call(
                    Address(theirs.endpoints[0]), admin.STATUS, admin.encode(Empty()), timeout=5
                )
        finally:
            await transport.close()


@pytest.mark.timeout(120)
def test_an_old_clients_retry_is_not_applied_twice(cluster: Cluster, tmp_path: Path) -> None:
    """A retry of a write in the backup gets its original result, also by idempotency key.

    A session opened after the backup stays unknown, and its ID is never given to another client.
    """
    key, shard = b"counted", ROUTING(b"counted")
    name = IdempotencyKey(b"n" * TOKEN_BYTES)

    def append(session: int, seq: int, value: bytes) -> Mutation:
        return Mutation(Op.APPEND, shard, SessionId(session), seq, 1, key, value)

    async def before() -> int:
        opened = await ask(cluster, OpenSession(shard))
        named = append(opened.details[0], 1, b"one ")._replace(idempotency_key=name)
        assert (await ask(cluster, named)).code is Code.OK
        return opened.details[0]

    old = run(before())
    assert cluster.cli("backup", str(tmp_path / "b")).status == 0
    late = run(ask(cluster, OpenSession(shard))).details[0]
    new = restored(tmp_path / "b", tmp_path / "new")

    async def after() -> None:
        again = await ask(new, append(old, 1, b"one "))
        assert (again.code, again.details) == (Code.OK, (1,)), "expected the original result"
        assert (await ask(new, append(late, 1, b"lost "))).code is Code.SESSION_EXPIRED
        other = (await ask(new, OpenSession(shard))).details[0]
        assert other > late + 2**31
        assert (
            await ask(new, append(other, 1, b"one ")._replace(idempotency_key=name))
        ).details == (1,)
        assert (await ask(new, append(old, 2, b"two "))).code is Code.OK
        async with aio.connect(new.endpoints) as kv:
            assert await kv.get(key) == b"one two "

    try:
        start(new)
        run(after())
    finally:
        new.close()


@pytest.mark.timeout(180)
@pytest.mark.parametrize("led", [0, 1], ids=["of the controller", "of a group"])
def test_node_kill_during_a_backup_never_yields_a_partial_backup(tmp_path: Path, led: int) -> None:
    """The backup reads another replica or fails definitely, and is never incomplete."""
    with running(tmp_path / "c", groups=2, shards=SHARDS) as cluster:
        run(fill(cluster))

        async def leads() -> str:
            async with cluster.status_poller() as poller:
                return await poller.leader(led)

        leader = run(leads())
        assert cluster.cli("status").status == 0  # warm up the forking process
        warm = cluster._warm
        assert warm is not None
        nodes = ",".join(cluster.endpoints)
        warm.begin("backup", str(tmp_path / "b"), "--rate", "2", SHARDKV_ENDPOINTS=nodes)
        wait_for(lambda: "MiB" in warm.stderr_so_far(), "the backup under way")
        cluster.kill(leader)
        done = warm.end()
        assert not (tmp_path / "b.partial").exists()
        assert done.status == 0, done
        assert run_program("backup", "verify", str(tmp_path / "b")).status == 0


@pytest.mark.timing
def test_killed_backup_leaves_a_partial_directory_that_the_next_removes(
    cluster: Cluster, tmp_path: Path
) -> None:
    """A backup killed with kill -9 leaves a directory that is recognizably incomplete.

    Its name marks it as partial and it has no manifest. The next backup removes it.
    """
    process = subprocess.Popen(
        [*PROGRAM, "backup", str(tmp_path / "b"), "--rate", "1"],
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
        cwd=ROOT,
        stderr=subprocess.DEVNULL,
    )
    try:
        wait_for(lambda: list(tmp_path.glob("b.partial/*.rows")), "its first file")
        process.send_signal(signal.SIGSTOP)  # Otherwise it could finish before the second starts.
        refused(cluster.cli("backup", str(tmp_path / "b")), 5, "another process")
    finally:
        process.kill()
        process.wait()

    refused(cluster.cli("backup", "verify", str(tmp_path / "b")), 1, "not a directory")
    refused(cluster.cli("backup", "verify", str(tmp_path / "b.partial")), 1, "no manifest")
    refused(cluster.cli("restore", str(tmp_path / "b.partial"), "--data", str(tmp_path / "n")), 1)
    assert not (tmp_path / "n").exists()
    assert cluster.cli("backup", str(tmp_path / "b")).status == 0
    assert not (tmp_path / "b.partial").exists()


# Bad inputs


@needs_linux("/dev/full")
def test_invalid_backup_destination_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    """The command fails immediately and leaves nothing behind."""
    (tmp_path / "file").write_text("mine")
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "mine").touch()
    (tmp_path / "link").symlink_to(tmp_path / "full")
    (tmp_path / "b3.partial").mkdir()
    (tmp_path / "b3.partial" / "mine").touch()
    before = sorted(tmp_path.rglob("*"))

    def backup(place: object, *flags: str) -> ProgramResult:
        return cluster.cli("backup", str(place), *flags)

    refused(backup(tmp_path / "file"), 1, "exists and is not a directory")
    refused(backup(tmp_path / "full"), 1, "not empty")
    refused(backup("/dev/full"), 1, "exists and is not a directory")
    refused(backup(tmp_path / "full" / ".." / "b"), 2, "'..'")
    refused(backup(tmp_path / "link"), 1, "not empty")
    refused(backup("-"), 2, "a backup must be a directory")
    refused(backup(tmp_path / "none" / "b"), 2, "not a directory; create it first")
    refused(backup(tmp_path / "b3"), 1, "not part of a backup")
    refused(backup(""), 2)
    refused(cluster.cli("backup"), 2)
    refused(cluster.cli("backup", "verify", "a", "b"), 2, "one DIR")
    refused(backup(tmp_path / "b", "--rate", "0"), 2, "from 1 to")
    refused(backup(tmp_path / "b", "--rate", "1e3"), 2)
    refused(backup(tmp_path / "b", "--wait", "-1"), 2)
    assert [path for path in sorted(tmp_path.rglob("*")) if path.name != "LOCK"] == before


def test_full_disk_leaves_no_partial_backup(cluster: Cluster, tmp_path: Path) -> None:
    """A file size limit simulates the full disk, so that a write fails midway."""
    done = subprocess.run(
        ["bash", "-c", 'ulimit -f 4; trap "" XFSZ; exec "$@"', "-", *PROGRAM, "backup",
         str(tmp_path / "b")],
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip

    assert done.returncode == 1, done
    assert f"the disk holding {quoted(tmp_path)} is full or failing: File too large" in done.stderr
    assert "Traceback" not in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_restore_that_fills_the_disk_cleans_up(backup: Path, tmp_path: Path) -> None:
    """Unlike a node, which must exit immediately and keep its files, a restore can clean up."""
    done = subprocess.run(
        ["bash", "-c", 'ulimit -f 500; trap "" XFSZ; exec "$@"', "-", *PROGRAM, "restore",
         str(backup), "--data", str(tmp_path / "new")],
        env=environment(), cwd=ROOT, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip

    assert done.returncode == 1, done
    assert "is full or failing; nothing was restored" in done.stderr.splitlines()[-1]
    assert list(tmp_path.iterdir()) == []


def flip(path: Path, at: int) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def cut(path: Path, length: int) -> None:
    path.write_bytes(path.read_bytes()[:length])


def newer(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"shardkv-backup 1", b"shardkv-backup 2", 1))


def linked(path: Path) -> None:
    aside = path.with_name("aside")
    path.rename(aside)
    path.symlink_to(aside)


DAMAGES = [
    pytest.param(lambda d: flip(d / "group-1.rows", 300), "hash|checksum", id="a bit flipped"),
    pytest.param(lambda d: flip(d / "group-1.rows", 15), "length", id="a length damaged"),
    pytest.param(lambda d: cut(d / "group-2.rows", -1), "bytes, but the manifest", id="cut by 1"),
    pytest.param(lambda d: cut(d / "group-0.rows", 0), "bytes, but the manifest", id="emptied"),
    pytest.param(lambda d: (d / "group-1.rows").unlink(), "missing", id="a file is missing"),
    pytest.param(lambda d: linked(d / "group-1.rows"), "symbolic link", id="a file is a link"),
    pytest.param(
        lambda d: shutil.copy(d / "group-1.rows", d / "group-2.rows"),
        "bytes, but the manifest|hash|snapshot",
        id="a file put in another's place",
    ),
    pytest.param(lambda d: (d / "manifest").unlink(), "no manifest", id="no manifest"),
    pytest.param(lambda d: flip(d / "manifest", 200), "its hash", id="a bit of the manifest"),
    pytest.param(lambda d: cut(d / "manifest", 100), "its hash", id="the manifest is cut"),
    pytest.param(
        lambda d: cut(d / "manifest", 0),
        "does not belong to a shardkv backup",
        id="an empty manifest",
    ),
    pytest.param(lambda d: newer(d / "manifest"), "format 2", id="a newer format"),
]


@pytest.mark.parametrize(("damage", "says"), DAMAGES)
def test_a_damaged_backup_is_refused_before_anything_is_written(
    cluster: Cluster, backup: Path, tmp_path: Path, damage: Callable[[Path], object], says: str
) -> None:
    directory = tmp_path / "b"
    shutil.copytree(backup, directory)
    assert cluster.cli("backup", "verify", str(directory)).status == 0
    damage(directory)

    for done in (
        cluster.cli("backup", "verify", str(directory)),
        cluster.cli("restore", str(directory), "--data", str(tmp_path / "new")),
    ):
        refused(done, 1)
        assert re.search(says, done.err), done.err
    assert not (tmp_path / "new").exists()
    assert not (tmp_path / "new.partial").exists()


def test_invalid_restore_destination_is_rejected(
    cluster: Cluster, backup: Path, tmp_path: Path
) -> None:
    """Existing data is never modified."""
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "mine").touch()

    def restore(place: object, *flags: str) -> ProgramResult:
        return cluster.cli("restore", str(backup), "--data", str(place), *flags)

    refused(restore(tmp_path / "full"), 1, "not empty")
    refused(restore(cluster.data), 1, "not empty")
    refused(restore(tmp_path / "a" / ".." / "b"), 2, "'..'")
    refused(restore(tmp_path / "new", "--nodes", "0"), 2)
    refused(
        restore(tmp_path / "new", "--nodes", "2", "--replicas", "3"), 2, "requires at least 3 nodes"
    )
    refused(cluster.cli("restore", str(tmp_path / "none"), "--data", str(tmp_path / "n")), 1)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["full"]


def test_node_of_another_cluster_cannot_join_a_restored_one(
    cluster: Cluster, backup: Path, tmp_path: Path
) -> None:
    """The promise file exposes a directory of another cluster before any database is opened."""
    new = restored(backup, tmp_path / "new")
    other = restored(backup, tmp_path / "other")  # same backup, but a different cluster
    shutil.rmtree(new.data / "n2")
    shutil.copytree(other.data / "n2", new.data / "n2")

    done = run_program("up", "--data", str(new.data))

    refused(done, 4, "belongs to node n2 of cluster", "nothing was changed")


def test_backup_and_restore_help_have_examples(cluster: Cluster) -> None:
    for words in (("backup", "--help"), ("restore", "--help")):
        done = cluster.cli(*words)
        assert done.status == 0
        assert b"Examples:" in done.out


@pytest.mark.timeout(180)
def test_repeated_restores_raise_versions_and_record_their_ancestry(
    backup: Path, tmp_path: Path
) -> None:
    """The second cluster is restored from the first, and the third from the original again."""
    second = tmp_path / "second"
    sources = [files.read_manifest(backup)]
    versions = []
    for number, source in enumerate((backup, second, backup)):
        new = restored(source, tmp_path / f"new-{number}")
        try:
            start(new)
            with shardkv.connect(new.endpoints) as kv, kv.lock("job") as held:
                versions.append(held.token)
            if number == 0:
                assert new.cli("backup", str(second)).status == 0
                sources.append(files.read_manifest(second))
            elif number == 1:
                new.kill("n1")  # The restore wrote the controller's rows only on this node.
                done = new.cli("backup", f"local://{tmp_path}/history")
                assert done.status == 0, done
        finally:
            new.close()

    assert versions == sorted(set(versions))
    (series,) = catalog.list_series(target := LocalTarget(tmp_path / "history"))
    assert series.header(target, -1).ancestors == tuple((one.cluster, one.made) for one in sources)


@pytest.mark.timeout(180)
def test_a_history_raises_versions_without_a_record_of_earlier_restores(
    cluster: Cluster, tmp_path: Path, monkeypatch
) -> None:
    history, tokens = f"local://{tmp_path}/history", []
    assert cluster.cli("backup", history).status == 0
    point = catalog.list_series(LocalTarget(tmp_path / "history"))[0].points[0].id
    for number in range(2):
        monkeypatch.setenv("XDG_CONFIG_HOME", str(home := tmp_path / f"home-{number}"))
        source = tmp_path / f"backup-{number}"
        assert run_program("backup", "extract", history, str(source), "--at", point).status == 0
        new = restored(source, tmp_path / f"new-{number}")
        assert not home.exists()
        try:
            start(new)
            with shardkv.connect(new.endpoints) as kv:
                for _ in range(5):
                    with kv.lock("job") as held:
                        tokens.append(held.token)
            assert new.cli("backup", history).status == 0
        finally:
            new.close()

    assert tokens == sorted(set(tokens))
