"""Tests for the user management commands, and for other commands with authentication enabled."""

import asyncio
import json
import shlex
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from shardkv.errors import PermissionDenied
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.load import Load
from tests.support.processes import (
    PROGRAM,
    SOON,
    Cluster,
    ProgramResult,
    run,
    running,
)
from tests.support.terminal import Terminal

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

ASKED = "this cluster asks who you are: `shardkv login NAME`, or give a token"
PASSWORD = b"correct horse battery\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with authentication. Each test must leave it enabled, with no user logged in."""
    settings = {"SHARDKV_INSECURE_LISTEN": "true"}
    with running(tmp_path_factory.mktemp("users"), settings=settings) as cluster:
        protect(cluster)
        yield cluster


def ask(cluster: Cluster, node: int, path: str, token: Path | None) -> str:
    """Return the HTTP response of the node with this number."""
    shown = {} if token is None else {"authorization": f"Bearer {token.read_text().strip()}"}
    url = f"http://127.0.0.1:{cluster.base_port + 10 * (node - 1) + 2}{path}"
    with urllib.request.urlopen(urllib.request.Request(url, headers=shown), timeout=SOON) as answer:
        text: str = answer.read().decode()
    return text


def status_and_message(ended: ProgramResult) -> tuple[int, str]:
    """Return the exit status and the last message, without the command's name."""
    return ended.status, ended.err.rstrip().rpartition("\n")[2].partition(": ")[2]


def test_new_user_enables_authentication_from_a_terminal(cluster: Cluster) -> None:
    logins = cluster.directory / "config"
    env = {"SHARDKV_ENDPOINTS": ",".join(cluster.endpoints), "XDG_CONFIG_HOME": str(logins)}
    as_ops(cluster, "access", "off")
    assert "`shardkv access on`" in ask(cluster, 1, "/health", None)

    with Terminal(
        ["user", "add", "ada", "--operate", "--password"], columns=99, lines=9, **env
    ) as t:
        for prompt in (b"New password for ada", b"Retype password: "):
            t.wait_for(prompt)
            t.press(PASSWORD)
        assert t.ends() == 0 and b"logged in as ada" in t.output
        assert b"horse" not in t.output
    assert status_and_message(cluster.cli("access", "on"))[0] == 2
    assert status_and_message(cluster.cli("access", "on", stdin=b"\n")) == (
        1,
        "nothing was changed",
    )
    with Terminal(["access", "on"], columns=99, lines=9, **env) as t:
        t.wait_for(b"[y/N]")
        t.press(b"y\n")
        assert t.ends() == 0 and b"operators: ops, ada" in t.output

    (kept,) = (logins / "shardkv").iterdir()
    assert kept.stat().st_mode & 0o777 == 0o600 and b"horse" not in kept.read_bytes()
    assert "`shardkv access on`" not in ask(cluster, 1, "/health", kept)
    cluster.cli("user", "add", "bob", "--operate", "--password", stdin=PASSWORD)
    assert cluster.cli("whoami").out == b"ada may do everything\n"
    assert cluster.cli("user", "remove", "ada").status == 0  # the user removes herself
    assert status_and_message(cluster.cli("status")) == (1, "no user has this name and secret")
    assert cluster.cli("logout").out == b"logged out\n"
    assert status_and_message(cluster.cli("status")) == (1, ASKED)


def test_lost_password_can_be_reset_on_a_node_host(cluster: Cluster) -> None:
    as_ops(cluster, "user", "add", "root", "--operate", "--password", stdin=b"long forgotten\n")
    assert status_and_message(cluster.cli("login", "root", stdin=PASSWORD))[0] == 1
    as_word = cluster.cli("login", "root", "long forgotten")
    assert as_word.status == 2 and "forgotten" not in as_word.err
    assert status_and_message(cluster.cli("user", "password", "root", stdin=PASSWORD)) == (1, ASKED)

    directory = str(cluster.nodes["n2"].data)
    again = cluster.cli("user", "password", "root", "--as-node", directory, stdin=PASSWORD)

    assert (again.status, cluster.cli("whoami").out) == (0, b"root may do everything\n")
    cluster.cli("logout")
    assert status_and_message(cluster.cli("login", "root", stdin=b"long forgotten\n"))[0] == 1
    password = PASSWORD.decode().strip()
    with shardkv.connect(cluster.endpoints, user="root", password=password) as kv:
        assert kv.get("nothing") is None


def test_login_with_a_timeout_waits_for_the_first_user(tmp_path):
    with running(tmp_path) as cluster:
        for options in ((), ("--timeout", "1")):
            ended = cluster.cli("login", "admin", *options, stdin=PASSWORD)
            assert ended.status == 1 and "has no users" in ended.err
            assert ("waiting for" in ended.err) == bool(options)

        endpoints = ",".join(cluster.endpoints)
        env = {"SHARDKV_ENDPOINTS": endpoints, "XDG_CONFIG_HOME": str(tmp_path / "logins")}
        with Terminal(["login", "admin", "--timeout", "60"], columns=99, lines=9, **env) as login:
            login.wait_for(b"waiting for the cluster to create its first user")
            added = cluster.cli("user", "add", "admin", "--operate", "--password", stdin=PASSWORD)
            assert added.status == 0, added
            login.wait_for(b"Password for admin")
            login.press(PASSWORD)

            assert login.ends() == 0 and b"logged in as admin" in login.output


def test_token_file_is_written_only_if_the_token_is_valid(cluster: Cluster) -> None:
    old, new = add_user(cluster, "job", "--write-all"), cluster.directory / "job.new"
    ops, before = {"SHARDKV_TOKEN_FILE": str(cluster.token)}, old.read_text()

    def holds(file: Path) -> bool:
        return cluster.cli("whoami", "--token-file", str(file)).status == 0

    assert cluster.cli("user", "token", "job", "--to", str(old), **ops).status == 2
    assert cluster.cli("user", "add", "job", "--token", str(new), **ops).status == 1
    assert cluster.cli("user", "token", "job", "--to", str(new)).status == 1
    assert old.read_text() == before and not new.exists()
    said = as_ops(cluster, "user", "token", "job", "--to", str(new))
    assert b"skv1" not in said.out and new.stat().st_mode & 0o777 == 0o600
    assert (holds(old), holds(new)) == (True, True)
    as_ops(cluster, "user", "token", "job", "--drop-old")
    assert (holds(old), holds(new)) == (False, True)
    as_ops(cluster, "user", "set", "job", "--read", "job*")
    for prefix in ("", "*", "job", "jé"):
        assert cluster.cli("user", "set", "job", "--read", prefix, **ops).status == 2
    listed = json.loads(as_ops(cluster, "user", "list", "--json").out)["users"]
    assert [(one["read"], one["write"]) for one in listed if one["user"] == "job"] == [
        (["job"], [])
    ]


def test_user_without_permissions_can_only_view_the_cluster(cluster: Cluster) -> None:
    env = {"SHARDKV_TOKEN_FILE": str(add_user(cluster, "watcher"))}
    sees = ("status", "status --events", "top --once", "ctl query", "ctl plan", "ctl wait")
    operates = (
        *("ctl move 1 1", "ctl join 2=n1,n2,n3", "ctl transfer 1 n1", "ctl verify", "lock"),
        *("user list", "access who", "access off"),
    )
    refusal = (
        "user watcher may not operate this cluster; "
        "run `shardkv whoami` to see the user's permissions"
    )

    for line in sees:
        seen = cluster.cli(*line.split(), **env)
        assert seen.status == 0 and b"is not responding" not in seen.out, (line, seen)
    for line in operates:
        assert status_and_message(cluster.cli(*line.split(), **env)) == (1, refusal), line
    backup = cluster.cli("backup", str(cluster.directory / "backup"), **env)
    assert status_and_message(backup) == (1, refusal.replace("operate", "back up"))
    for line in (*sees, *operates, "get a", "put a b", "watch a", "files ls", "bench"):
        assert status_and_message(cluster.cli(*line.split())) == (1, ASKED), line
    assert cluster.cli("probe", "ready", "--http", f"127.0.0.1:{cluster.base_port + 2}").status == 0


@pytest.mark.parametrize("command", ["lock night", "lease here yes"])
def test_child_command_inherits_the_credentials(cluster: Cluster, command: str) -> None:
    assert cluster.token is not None
    child = ("--", *PROGRAM, "whoami")
    url = f"ops:{cluster.token.read_text().strip()}@{cluster.endpoints[0]}"

    by_file = cluster.cli(*command.split(), "--token-file", str(cluster.token), *child)
    by_url = cluster.cli(*command.split(), *child, SHARDKV_ENDPOINTS=url)

    assert by_file.out == by_url.out == b"ops may do everything\n", (by_file, by_url)


@pytest.mark.parametrize("command", ["status --watch --json", "top --json"])
def test_live_view_exits_when_its_user_is_removed(cluster: Cluster, command: str) -> None:
    """The view must not report the nodes that reject it as dead."""
    token = str(add_user(cluster, "looker"))
    words = [*command.split(), "--endpoints", cluster.endpoints[0], "--token-file", token]

    with Terminal(words, columns=99, lines=9) as terminal:
        terminal.wait_for(b"n3")
        as_ops(cluster, "user", "remove", "looker")

        assert terminal.ends() == 1
        assert b"no user has this name and secret" in terminal.output


def test_bench_workers_inherit_the_credentials(cluster: Cluster) -> None:
    words = f"bench --seconds 0.2 --clients 2 --processes 2 --token-file {cluster.token}"

    assert cluster.cli(*shlex.split(words)).status == 0


def test_lagging_node_is_reported_and_still_accepts_a_new_user(cluster: Cluster) -> None:
    others = {"SHARDKV_ENDPOINTS": cluster.endpoints[0], "SHARDKV_TOKEN_FILE": str(cluster.token)}
    token = cluster.directory / "late.token"
    as_ops(cluster, "ctl", "transfer", "0", "n1")
    cluster.pause("n3")
    try:
        added = cluster.cli("user", "add", "late", "--token", str(token), **others)
    finally:
        cluster.resume("n3")

    assert "late" in ask(cluster, 3, "/whoami", token)
    assert added.status == 3 and "committed but has not reached n3;" in added.err


def test_authentication_stays_enabled_after_a_restart(cluster: Cluster) -> None:
    as_ops(cluster, "put", "kept", "yes")
    assert cluster.interrupt() == 0

    cluster.start()

    assert status_and_message(cluster.cli("get", "kept")) == (1, ASKED)
    assert as_ops(cluster, "get", "kept").out == b"yes"


def test_enabling_auth_does_not_disrupt_clients_with_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ops(*words: str) -> ProgramResult:
        return await asyncio.to_thread(as_ops, cluster, *words)

    async def scenario() -> None:
        async with aio.connect(cluster.endpoints) as stranger:
            await stranger.put("live", "0")
            cluster.token = await asyncio.to_thread(
                add_user, cluster, "ops", "--operate", "--keep-keys"
            )
            token = await asyncio.to_thread(
                add_user, cluster, "load", "--write", "l*", "--write", "reg*", "--write", "step*"
            )
            monkeypatch.setenv("SHARDKV_TOKEN_FILE", str(token))
            load = Load(cluster.endpoints, pause=0.01, timeout=60.0, impatience=60.0)
            async with load, aio.connect(cluster.endpoints) as kv, kv.lock("live") as held:
                connected = json.loads((await ops("access", "who", "--json")).out)["connections"]
                assert {(one["user"], one["stays"]) for one in connected} == {
                    ("anybody", False),
                    ("load", True),
                }
                for step, is_open in (("on -y --keep-keys", True), ("on -y", False), ("off", True)):
                    await load.wait_for_operations(100, 60)
                    await ops("access", *step.split())
                    await held.put("step", step)
                    if "--keep-keys" in step:
                        await asyncio.to_thread(ask, cluster, 2, "/metrics", None)
                        await asyncio.to_thread(ask, cluster, 3, "/status", token)
                        seen = json.loads((await ops("access", "who", "--json")).out)["connections"]
                        assert [
                            (one["node"], one["program"], one["stays"])
                            for one in seen
                            if one["program"].startswith(("http", "grpc"))
                        ] == [("n2", "http: GET /metrics", False)]
                    if is_open:
                        await stranger.put("live", step)
                    else:
                        with pytest.raises(PermissionDenied):
                            await stranger.get("live")
                await load.wait_for_operations(100, 60)
                await load.finish()
        assert {one.outcome for one in load.history} <= {"ok", "refused"}  # refused by `if_version`

    with running(tmp_path, groups=2) as cluster:
        run(scenario(), 200)
