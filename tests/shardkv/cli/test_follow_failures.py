"""Tests for how `backup --follow` stops, and for what it does when its cluster or target fails."""

import asyncio
import errno
import shutil
import signal
from pathlib import Path

import pytest
from fsspec.implementations.local import LocalFileOpener

from labrpc.errors import HandshakeRejected, Refused
from shardctrler.settings import last_point_time
from shardkv.cluster.backup.history import follower, pruning, remote, series_writer
from shardkv.cluster.backup.history.targets import LocalTarget
from shardkv.protocol import admin
from shardkv.protocol.backup import HOLD, SETTINGS, NodeSettings
from tests.support.buckets import directory_bucket, s3_error
from tests.support.simulated_cli import SimulatedCli, simulated_cli


@pytest.fixture
def cli(tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with simulated_cli(capsys) as cli:
        yield cli


def follow(cli: SimulatedCli, seconds: float, status: int = 0, words: str = "history") -> str:
    """Follow the cluster, send SIGTERM after `seconds`, and return the log."""
    timer = cli.loop.call_later(seconds, lambda: cli.loop.signal_handlers[signal.SIGTERM]())
    try:
        return cli.run(f"backup --follow {words}", status).err
    finally:
        timer.cancel()


def delay_target(cli: SimulatedCli, start: float, end: float, seconds: float) -> None:
    """Make the calls to the target that begin between `start` and `end` take `seconds`."""
    run, began = cli.loop.run_in_executor, cli.now()

    async def delayed(*arguments):
        await asyncio.sleep(seconds if start <= cli.now() - began < end else 0)
        return await run(*arguments)

    cli.loop.run_in_executor = delayed


@pytest.mark.long
@pytest.mark.parametrize("seconds", [0.001, 0.5, 2])
def test_sigterm_makes_a_last_point(cli: SimulatedCli, seconds: float) -> None:
    async def write_and_stop() -> None:
        await asyncio.sleep(seconds)
        await cli.kv.put("last", "")
        cli.loop.signal_handlers[signal.SIGTERM]()

    task = cli.loop.create_task(write_and_stop())
    log = cli.run("backup history --follow").err
    task.result()

    backup = cli.json("backup extract history new")
    assert backup["keys"] == 13 and f"the last point is {backup['made']}" in log


@pytest.mark.long
@pytest.mark.parametrize("start", [0, 0.1, 1])
def test_sigterm_ends_a_backup_whose_target_hangs(cli: SimulatedCli, start: float) -> None:
    delay_target(cli, start, 1000, 1000)
    began = cli.now()

    log = follow(cli, 2, status=3)

    assert "no new point" in log and "without a last point" in log
    assert cli.now() - began < 2 + 25


@pytest.mark.long
@pytest.mark.parametrize("seconds", [17, 1000])
def test_a_slow_write_is_awaited_and_a_hung_one_is_retried(cli, monkeypatch, seconds) -> None:
    monkeypatch.setattr(series_writer.Environment.call, "__defaults__", (18,))
    delay_target(cli, 1, 5, seconds)

    log = follow(cli, 23, words="history --every 3")

    assert "still waiting for the target" in log and "points resumed" in log
    assert ("no response for 18 s" in log) == (seconds > 18)
    cli.run("backup verify history")


@pytest.mark.long_except("admin.status-PERMISSION_DENIED-may not operate-1-cluster denies access")
@pytest.mark.parametrize(
    ("only", "code", "reason", "status", "message"),
    [
        (None, "FAILED_PRECONDITION", "cluster id mismatch", 4, "cluster was replaced"),
        (None, "FAILED_PRECONDITION", "protocol version mismatch", 4, "incompatible version"),
        (None, "UNAUTHENTICATED", "unknown user", 1, "cluster denies access"),
        (HOLD, "PERMISSION_DENIED", "may not back up", 1, "cluster denies access"),
        (admin.STATUS, "PERMISSION_DENIED", "may not operate", 1, "cluster denies access"),
        (HOLD, "UNAVAILABLE", "busy", 3, "without a last point"),
    ],
)
def test_only_a_permanent_refusal_ends_the_backup(cli, only, code, reason, status, message) -> None:
    call, began = cli.scene.transport.call, cli.now()

    async def refuse(to, method, body, *, timeout):
        if cli.now() > began + 1 and only in (None, method):
            raise HandshakeRejected(reason) if "mismatch" in reason else Refused(code, reason)
        return await call(to, method, body, timeout=timeout)

    cli.scene.transport.call = cli.scene.controller._transport.call = refuse
    last_line = follow(cli, 8, status, "history --every 2").splitlines()[-1]

    assert message in last_line and reason in last_line
    assert (cli.now() < began + 8) == (status != 3)


@pytest.mark.long
@pytest.mark.parametrize("suffix", ["Z.segment", ".rows"])
@pytest.mark.parametrize(
    ("code", "message"), [(errno.EACCES, "denies access"), (errno.ENOENT, "is missing")]
)
def test_a_permanent_target_error_ends_the_backup(cli, monkeypatch, suffix, code, message) -> None:
    create = LocalTarget.create

    def refuse(target, series, name):
        with remote._as_os_error(name):
            if name.endswith(suffix):
                raise OSError(code, "refused")
        return create(target, series, name)

    monkeypatch.setattr(LocalTarget, "create", refuse)

    assert f"the target {message}" in follow(cli, 30, 1, "history --every 1")


@pytest.mark.long_except("<lambda>-group-1-*")
@pytest.mark.parametrize("pattern", ["group-1-*", "00000002*"])
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"short")])
def test_a_damaged_point_is_neither_recorded_nor_the_last(cli, monkeypatch, pattern, damage):
    monkeypatch.setattr(follower, "RECORD_SECONDS", 1.0)
    began = cli.now()
    cli.loop.call_later(1, lambda: damage(next(Path("history").glob(f"*/{pattern}"))))

    async def recorded() -> int:
        await asyncio.sleep(4)
        return last_point_time((await cli.scene.controller.newest()).directory)

    task = cli.loop.create_task(recorded())
    assert "beginning a new series" in follow(cli, 4.5, words="history --every 3")

    assert began - 1 <= task.result() <= began + 1
    assert cli.json("backup extract history new")["keys"] == 12


def test_a_copied_series_is_not_continued(cli: SimulatedCli) -> None:
    follow(cli, 1)
    shutil.copytree("history", "copy")
    for place in ("history", "copy", "copy"):
        follow(cli, 1, words=place)
    assert [len(list(Path(place).glob("2*"))) for place in ("history", "copy")] == [1, 2]

    shutil.copytree("history", "copy", dirs_exist_ok=True)

    cli.run("backup verify copy")


def test_points_have_the_current_settings(cli: SimulatedCli) -> None:
    call, began = cli.scene.transport.call, cli.now()

    async def reconfigured(to, method, body, *, timeout):
        if method == SETTINGS and cli.now() > began + 1:
            return admin.encode(NodeSettings((("heal", ("true",)),)))
        return await call(to, method, body, timeout=timeout)

    cli.scene.transport.call = reconfigured
    follow(cli, 3, words="history --every 1")

    assert cli.json("backup extract history new")["settings"] == {"heal": ["true"]}


@pytest.mark.long
@pytest.mark.parametrize("suffix", ["00000001-noted.segment", ".rows", "Z.segment"])
def test_a_full_target_is_pruned(cli: SimulatedCli, monkeypatch, suffix: str) -> None:
    for cli.clock_error in range(0, 400_000, 100_000):
        cli.run("backup local://history")
    oldest, create = min(Path("history").iterdir()), LocalTarget.create

    def refuse(target, series, name):
        if name.endswith(suffix) and oldest.exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        return create(target, series, name)

    monkeypatch.setattr(LocalTarget, "create", refuse)

    log = follow(cli, 2, words="history --keep-days 1")

    assert f"pruned series {oldest.name}" in log and "delete its oldest" not in log


@pytest.mark.long
@pytest.mark.parametrize("suffix", [".rows", "Z.segment"])
def test_a_full_target_with_nothing_to_prune_gets_advice(cli, monkeypatch, suffix: str) -> None:
    create, began = LocalTarget.create, cli.now()

    def refuse(target, series, name):
        if name.endswith(suffix) and cli.now() < began + 1:
            raise OSError(errno.ENOSPC, "No space left on device")
        return create(target, series, name)

    monkeypatch.setattr(LocalTarget, "create", refuse)

    assert follow(cli, 2, words="history --keep-days 1").count("delete its oldest series") == 1


@pytest.mark.long
def test_a_successor_without_a_point_is_not_pruned(cli: SimulatedCli, monkeypatch) -> None:
    monkeypatch.setattr(follower, "SERIES_SECONDS", 1.0)
    monkeypatch.setattr(follower, "RECORD_SECONDS", 1.0)
    create, began = LocalTarget.create, cli.loop.time()

    def refuse(target, series, name):
        if name.endswith(".rows") and cli.loop.time() > began + 1:
            cli.clock_error = 200_000
            raise OSError(errno.EFBIG, "File too large")
        return create(target, series, name)

    monkeypatch.setattr(LocalTarget, "create", refuse)

    log = follow(cli, 8, words="history --every 1 --keep-days 1")

    assert "File too large" in log and "pruned series" not in log


@pytest.mark.long
@pytest.mark.parametrize(("seconds", "status"), [(22, 0), (1000, 3)])
def test_sigterm_while_a_continued_series_is_read_names_the_last_point(cli, seconds, status):
    follow(cli, 1)
    run = cli.loop.run_in_executor

    async def read_slowly(executor, call):
        await asyncio.sleep(seconds * (getattr(call, "func", None) is pruning.check_files))
        return await run(executor, call)

    cli.loop.run_in_executor = read_slowly
    log = follow(cli, 5, status)

    assert f"the last point is {cli.json('backup extract history new')['made']}" in log
    assert ("could not be checked" in log) == bool(status)


def test_a_target_that_denies_reads_ends_only_a_continuous_backup(cli, monkeypatch) -> None:
    def refuse(*_):
        raise PermissionError(errno.EACCES, "refused")

    monkeypatch.setattr(follower, "RECORD_SECONDS", 1.0)
    directory_bucket(monkeypatch)
    monkeypatch.setattr(remote.RemoteTarget, "open", refuse)
    began = cli.now()

    assert "the target denies access" in follow(cli, 8, 1, "s3://history --every 1")
    assert cli.now() < began + 8
    assert "cannot check" in cli.run("backup s3://history").err


@pytest.mark.parametrize(
    "error",
    [
        s3_error(OSError, "InvalidToken"),
        OSError("Forbidden: b/bucket/o\nbackups does not have storage.objects.create access"),
        Exception("Invalid Credentials, 401"),
        Exception("This request is not authorized.\nErrorCode:AuthorizationPermissionMismatch"),
    ],
    ids=["S3", "GCS 403", "GCS 401", "Azure"],
)
def test_an_object_store_that_revokes_access_ends_a_backup(cli, monkeypatch, error) -> None:
    def refuse(*_):
        raise error

    cli.loop.call_later(2, monkeypatch.setattr, directory_bucket(monkeypatch), "pipe_file", refuse)

    assert "the target denies access" in follow(cli, 8, 1, "s3://history --every 1")


def test_a_snapshot_is_uploaded_again_if_the_server_has_forgotten_it(cli, monkeypatch) -> None:
    commit, errors = LocalFileOpener.commit, [s3_error(FileNotFoundError, "NoSuchUpload")]

    def lose_first_reply(file) -> None:
        commit(file)
        if errors and file.path.endswith(".rows"):
            raise errors.pop()

    directory_bucket(monkeypatch)
    monkeypatch.setattr(remote, "PART_BYTES", 16)
    monkeypatch.setattr(LocalFileOpener, "commit", lose_first_reply)

    assert "the snapshot of group" in follow(cli, 3, 0, "s3://history --every 1")
    cli.run("backup verify s3://history")


def test_the_target_is_opened_off_the_event_loop(cli: SimulatedCli) -> None:
    delay_target(cli, 0, 1000, 1000)  # Opening this URL on the loop would be a usage error.

    assert "in order to start" in follow(cli, 1, 3, "memory://history")


def test_a_history_of_an_unrelated_cluster_gets_a_warning(cli: SimulatedCli, monkeypatch) -> None:
    assert "warning" not in follow(cli, 1)
    monkeypatch.setattr("tests.support.simulated_cli.CLUSTER", bytes(16))

    assert "also holds cluster" in follow(cli, 1)
