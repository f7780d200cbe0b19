"""Tests for expiring tokens, last-use times and scheduled backups on real nodes."""

import json
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from string import Template
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import grpc
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import shardkv
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.ports import free_port
from tests.support.processes import PROGRAM, ROOT, SOON, Cluster, environment, running, wait_for
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

EXPIRED = str(shardkv.TokenExpired())
LIFETIME_SECONDS = 15
"""Long enough to open a connection to every endpoint on a busy machine."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("expiry")) as cluster:
        protect(cluster)
        yield cluster


def http(cluster: Cluster, node: int, path: str, token: Path | None) -> Any:
    assert token is not None
    url = f"http://127.0.0.1:{cluster.base_port + 10 * (node - 1) + 2}{path}"
    headers = {"authorization": f"Bearer {token.read_text().strip()}"}
    return urlopen(Request(url, headers=headers), timeout=SOON + LIFETIME_SECONDS)


def token_row(cluster: Cluster, name: str) -> Any:
    (row,) = json.loads(as_ops(cluster, "user", "tokens", name, "--json").out)["tokens"]
    return row


def restart(cluster: Cluster, name: str, *, crash: bool) -> None:
    if crash:
        cluster.kill(name)
    else:
        cluster.send(name, signal.SIGTERM)
        cluster.wait_ended(name)
    cluster.restart(name)
    as_ops(cluster, "ctl", "wait", "--timeout", "60")


def test_an_expired_token_is_rejected_on_every_endpoint(cluster: Cluster) -> None:
    port = free_port()
    words = ["redis", "--listen", f"127.0.0.1:{port}", "--endpoints", cluster.endpoints[0]]
    with ExitStack() as stack:
        gateway = stack.enter_context(
            subprocess.Popen([*PROGRAM, *words], stdout=subprocess.PIPE, env=environment())
        )
        stack.callback(gateway.terminate)
        assert gateway.stdout and gateway.stdout.readline()
        file = add_user(cluster, "brief", "--write-all", "--expires", f"{LIFETIME_SECONDS}s")
        token = file.read_text().strip()
        store = stack.enter_context(shardkv.connect(cluster.endpoints, token=file))
        store.put("key", b"value")
        watch = stack.enter_context(closing(store.watch("quiet/")))
        stream = stack.enter_context(http(cluster, 2, "/watch?prefix=quiet/", file))
        client = stack.enter_context(
            redis.Redis("127.0.0.1", port, password=token, retry=Retry(NoBackoff(), 0))
        )
        assert client.get("key") == b"value"
        subscription = stack.enter_context(client.pubsub())
        subscription.subscribe("news")
        assert subscription.get_message(timeout=SOON)
        channel = stack.enter_context(grpc.insecure_channel(cluster.endpoints[0]))
        get = channel.unary_unary("/shardkv.v1.Kv/Get")
        metadata = (("authorization", f"Bearer {token}"),)
        assert b"value" in get(b"\n\x03key", metadata=metadata, timeout=SOON)

        assert b"token-expired" in stream.read()

        with pytest.raises(shardkv.TokenExpired):
            watch.next(timeout=SOON)
        with pytest.raises(shardkv.TokenExpired):
            store.get("key")
        with pytest.raises(shardkv.TokenExpired):
            shardkv.connect(cluster.endpoints, token=file)
        with pytest.raises(grpc.RpcError) as failed:
            get(b"\n\x03key", metadata=metadata, timeout=SOON)
        assert failed.value.code() == grpc.StatusCode.UNAUTHENTICATED
        assert failed.value.details() == EXPIRED
        with pytest.raises(HTTPError) as denied:
            http(cluster, 1, "/kv/key", file)
        with denied.value as reply:
            assert (reply.code, json.load(reply)["detail"]) == (401, EXPIRED)
        with pytest.raises(redis.ConnectionError):
            subscription.get_message(timeout=SOON)
        with pytest.raises(redis.AuthenticationError, match=EXPIRED):
            client.get("key")
    for command in (("get", "key"), ("status",), ("whoami",), ("login",)):
        ended = cluster.cli(*command, "--token-file", str(file))
        assert ended.status == 1 and EXPIRED in ended.err, command
    assert token_row(cluster, "brief")["expired"]
    assert b"a token (expired)" in as_ops(cluster, "user", "list").out


def test_the_last_use_on_any_node_is_reported_and_survives_a_restart(cluster: Cluster) -> None:
    file = add_user(cluster, "monitor")
    assert token_row(cluster, "monitor")["last_used"] is None

    http(cluster, 3, "/status", file).close()

    row = token_row(cluster, "monitor")
    assert row["last_used"] is not None and row["expires"] is None
    restart(cluster, "n3", crash=False)
    assert token_row(cluster, "monitor") == row


def test_a_backup_user_rotates_backups_and_the_nodes_report_the_time(cluster: Cluster) -> None:
    def reported(node: int) -> float:
        with http(cluster, node, "/metrics", cluster.token) as reply:
            lines = reply.read().decode().splitlines()
        name = "shardkv_last_backup_timestamp_seconds "
        return next((float(line[len(name) :]) for line in lines if line.startswith(name)), -1)

    backups = cluster.directory / "backups"
    command = ("backup", str(backups), "--keep", "2", "--json")
    reader = str(add_user(cluster, "reader", "--read-all"))
    denied = cluster.cli(*command, SHARDKV_TOKEN_FILE=reader)
    assert denied.status == 1 and "may not back up this cluster" in denied.err
    assert reported(1) == 0 and not any(backups.iterdir())
    token = str(add_user(cluster, "backups", "--backup"))
    assert cluster.cli("whoami", SHARDKV_TOKEN_FILE=token).out == b"backups may take backups\n"
    for forbidden in (("get", "key"), ("user", "list"), ("ctl", "cordon", "n1")):
        assert "may not" in cluster.cli(*forbidden, SHARDKV_TOKEN_FILE=token).err, forbidden

    made = [json.loads(cluster.cli(*command, SHARDKV_TOKEN_FILE=token).out) for _ in range(2)]
    began = int(time.time())
    made.append(json.loads(cluster.cli(*command, SHARDKV_TOKEN_FILE=token).out))

    names = [Path(one["backup"]).name for one in made]
    assert [one["pruned"] for one in made] == [[], [], names[:1]]
    assert sorted(path.name for path in backups.iterdir()) == names[1:]
    assert cluster.cli("backup", "verify", made[-1]["backup"]).status == 0
    wait_for(lambda: reported(1) >= began, "the time of the backup")
    recorded = reported(1)
    for name in cluster.nodes:
        restart(cluster, name, crash=True)
    wait_for(lambda: {reported(node) for node in (1, 2, 3)} == {recorded}, "the same time")


def test_a_backup_that_fails_to_prune_succeeds_but_is_not_recorded(
    cluster: Cluster, tmp_path: Path
) -> None:
    command = ("backup", str(tmp_path), "--keep", "1", "--json")
    old = Path(json.loads(as_ops(cluster, *command).out)["backup"])
    (old.with_suffix(".deleting") / "obstacle").mkdir(parents=True)  # This also stops root.

    ended = as_ops(cluster, *command)

    (error,) = json.loads(ended.out)["prune_errors"]
    assert f"failed to prune {old.name}" in error and error in ended.err
    assert "its time was not recorded" in ended.err


def test_dropping_old_tokens_keeps_the_valid_one(cluster: Cluster, tmp_path: Path) -> None:
    permanent = add_user(cluster, "shop")
    as_ops(cluster, "user", "token", "shop", "--to", str(tmp_path / "job"), "--expires", "1ms")
    wait_for(lambda: b"(expired)" in as_ops(cluster, "user", "tokens", "shop").out, "the expiry")

    as_ops(cluster, "user", "token", "shop", "--drop-old")

    assert token_row(cluster, "shop")["expires"] is None
    assert cluster.cli("whoami", "--token-file", str(permanent)).status == 0


def unit_command(
    name: str, settings: dict[str, str], tmp_path: Path
) -> tuple[list[str], dict[str, str], Path]:
    """Return a unit's arguments, variables and state directory, with `settings` in backup.env."""
    unit = (ROOT / "deploy/systemd" / name).read_text()
    service = dict(re.findall(r"^(\w+)=(.*)$", unit, re.MULTILINE))
    variables = dict(word.split("=") for word in service["Environment"].split()) | settings
    # With DynamicUser, the state directory is a symbolic link.
    state, private = tmp_path / service["StateDirectory"], tmp_path / "private"
    private.mkdir()
    state.symlink_to(private)
    line = Template(service["ExecStart"]).substitute(variables)
    return line.replace("/var/lib", str(tmp_path)).split()[1:], variables, private


def backup_env(cluster: Cluster, user: str) -> dict[str, str]:
    token = add_user(cluster, user, "--backup").read_text().strip()
    return {"SHARDKV_ENDPOINTS": ",".join(cluster.endpoints), "SHARDKV_TOKEN": token}


def test_the_command_of_the_systemd_unit_rotates_backups(cluster: Cluster, tmp_path: Path) -> None:
    settings = backup_env(cluster, "timer") | {"BACKUP_KEEP": "1"}
    example = (ROOT / "deploy/systemd/shardkv-backup.service").read_text()
    assert all(f"#     {name}=" in example for name in settings)
    words, variables, private = unit_command("shardkv-backup.service", settings, tmp_path)

    for _ in range(2):
        done = subprocess.run([*PROGRAM, *words], env=variables, capture_output=True, check=False)
        assert done.returncode == 0, done

    (backup,) = private.iterdir()
    assert b"pruned" in done.stdout
    assert cluster.cli("backup", "verify", str(backup)).status == 0


def test_the_command_of_the_follow_unit_resumes_after_a_restart(
    cluster: Cluster, tmp_path: Path
) -> None:
    settings = backup_env(cluster, "follower")
    words, variables, private = unit_command("shardkv-backup-follow.service", settings, tmp_path)
    log = tmp_path / "journal"

    for _ in range(2):
        with (
            log.open("wb") as journal,
            subprocess.Popen([*PROGRAM, *words], env=variables, stderr=journal) as process,
        ):
            try:
                wait_for(lambda: "has a point" in log.read_text(), "a point", 60)
            finally:
                process.terminate()
        assert process.returncode == 0, log.read_text()

    (series,) = json.loads(cluster.cli("backup", "verify", str(private), "--json").out)["series"]
    assert series["points"] >= 2


def test_the_previous_release_manages_the_tokens_of_upgraded_nodes(tmp_path: Path) -> None:
    old = version_of(RELEASE_0_9, tmp_path / "old")

    def old_cli(token: Path, *words: str) -> subprocess.CompletedProcess[str]:
        env = environment(SHARDKV_ENDPOINTS=cluster.endpoints[0], SHARDKV_TOKEN_FILE=str(token))
        return subprocess.run([*old, *words], capture_output=True, text=True, check=False, env=env)

    with running(tmp_path / "cluster", nodes=1, replicas=1) as cluster:
        ops, file = protect(cluster), tmp_path / "new.token"
        words = ("user", "add", "new", "--backup", "--expires", "90d", "--token", str(file))
        assert (ended := old_cli(ops, *words)).returncode == 0, ended.stderr
        assert token_row(cluster, "new")["expires"]
        assert (ended := old_cli(ops, "user", "tokens")).returncode == 0, ended.stderr

        assert old_cli(ops, "user", "remove", "new").returncode == 0
        assert "no user has this name and secret" in (refusal := old_cli(file, "whoami").stderr)
        assert "[" not in refusal, "0.9.0 compares the whole text, so it must get no code"
