"""Protects a value in each way that the manual offers, and checks every port after every step."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

import shardkv
from shardkv.datadir import node_secret
from tests.support.canary import (
    KEY,
    KEY_ACCESS,
    NO_ACCESS,
    VALUE,
    Principal,
    access_of,
    http_status,
    redis_gateway,
)
from tests.support.certs import Authority, variables
from tests.support.processes import (
    PROGRAM,
    SOON,
    Cluster,
    ProgramResult,
    environment,
    listens,
    wait_for,
)
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

PASSWORD = "a long password of yours"
HOST = "IP:127.0.0.1"


class World:
    """A cluster that holds the canary, its operator, and the principals who must not reach it."""

    def __init__(self, directory: Path, stack: ExitStack, *, nodes: int, has_tls: bool) -> None:
        self.directory, self._stack = directory, stack
        self.cluster = stack.enter_context(closing(Cluster(directory, nodes=nodes, replicas=nodes)))
        self.cluster.endpoints = [
            f"127.0.0.1:{self.cluster.base_port + 10 * number}" for number in range(nodes)
        ]
        self.tls = on_host = None
        if has_tls:
            authority = Authority(directory / "ca")
            self.cluster.settings |= variables(authority.sign("node", [HOST]))
            self.tls, on_host = authority.sign("ops", ["ops"]), authority.sign("app", ["app", HOST])
        self.strangers = {
            "no login": Principal(self.tls),
            "a certificate for a node's host": Principal(on_host),
            "a node's name": Principal(on_host, sender="n1"),
            "the embedded node's name": Principal(on_host, sender="embedded"),
        }
        self.owner: Principal | None = None
        self._gateway = 0
        self.password = directory / "password"
        self.password.write_text(PASSWORD)

    def attempt(self, *words: str | Path, **env: str) -> ProgramResult:
        env = (variables(self.tls) if self.tls else {}) | env
        return self.cluster.cli(*map(str, words), stdin=PASSWORD.encode(), **env)

    def run(self, *words: str | Path) -> ProgramResult:
        ended = self.attempt(*words)
        assert ended.status == 0, (words, ended)
        return ended

    def step(self, *words: str | Path) -> None:
        self.run(*words)
        self.check()

    def add(self, name: str, *permissions: str) -> Principal:
        token = self.directory / f"{name}.token"
        self.run("user", "add", name, *permissions, "--token", token)
        return Principal(self.tls, token)

    def access(self, who: Principal) -> set[str]:
        if not self._gateway:
            gateway = redis_gateway(self.cluster.endpoints[0], self.tls)
            self._gateway = self._stack.enter_context(gateway)
        return access_of(who, self.cluster.endpoints, self._gateway)

    def check(self) -> None:
        leaks = {name: found for name, who in self.strangers.items() if (found := self.access(who))}
        assert not leaks
        if self.owner is not None:
            assert self.access(self.owner) == KEY_ACCESS

    def check_while_starting(self) -> None:
        """Ask for the canary without a pause, until every node has refused it."""

        def refuses(node: str) -> bool:
            with suppress(ConnectionError):
                status = http_status(Principal(self.tls), node)
                assert status in (401, 503)
                return status == 401
            return False

        wait_for(lambda: all([*map(refuses, self.cluster.endpoints)]), "a refusal", 3 * SOON)

    def restart(self, *flags: str) -> None:
        """Stop `up` and start it again. A restored cluster needs a new gateway."""
        assert self.cluster.interrupt() == 0
        self._gateway = 0
        self.cluster.begin(*flags)
        self.check_while_starting()
        self.cluster.wait_ready()
        self.check()

    def add_tenants(self) -> None:
        self.owner = self.add("owner", "--write", "tenant/")
        self.check()
        for name, *permissions in (
            ("neighbour", "--write", "tenant/1/"),
            ("metrics",),
        ):
            self.strangers[name] = self.add(name, *permissions)
        self.check()

    def start_node(self, name: str, *flags: str, program=PROGRAM) -> subprocess.Popen[bytes]:
        return self.cluster.start_node(self.directory / name, *flags, program=program)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def make_store(directory: Path) -> None:
    with shardkv.open(directory) as kv:
        kv.put(KEY, VALUE)


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    assert process.wait(SOON) == 0


@pytest.mark.parametrize(("nodes", "has_tls"), [(1, True), (3, False), (3, True)])
def test_the_first_operator_protects_a_running_cluster(tmp_path, stack, nodes, has_tls) -> None:
    world = World(tmp_path, stack, nodes=nodes, has_tls=has_tls)
    world.cluster.start()
    world.run("put", KEY, VALUE.decode())
    assert world.access(world.strangers["a node's name"]) == KEY_ACCESS | {"peer"}

    world.run("user", "add", "ops", "--operate", "--password")
    wait_for(lambda: not world.access(Principal(world.tls)), "the gateway to notice")
    world.check()
    world.add_tenants()

    for prefix in ("--read", "--write"):
        assert world.attempt("user", "set", "neighbour", prefix, "tenant/1").status == 2
    world.strangers["one key"] = world.add("one", "--write-key", "tenant/1")
    reader = world.add("reader", "--read-key", KEY)
    assert world.access(reader) == {what for what in KEY_ACCESS if what.endswith("read")}
    assert world.access(world.add("writer", "--write-key", KEY)) == KEY_ACCESS
    world.restart()


@pytest.mark.parametrize("has_tls", [False, True])
def test_protection_survives_a_backup_and_restore(tmp_path, stack, has_tls) -> None:
    world = World(tmp_path, stack, nodes=1, has_tls=has_tls)
    world.cluster.settings["SHARDKV_ADMIN_PASSWORD_FILE"] = str(world.password)
    world.cluster.begin()
    world.check_while_starting()
    world.cluster.wait_ready()
    world.step("login", "admin")
    world.step("put", KEY, VALUE.decode())
    world.add_tenants()
    removed = world.add("removed", "--write-all")
    world.step("user", "remove", "removed")
    world.step("backup", tmp_path / "backup")
    world.step("export", "tenant/", tmp_path / "export")

    del world.cluster.settings["SHARDKV_ADMIN_PASSWORD_FILE"]
    port, world.cluster.data = str(world.cluster.base_port), tmp_path / "restored"
    world.run("restore", tmp_path / "backup", "--data", world.cluster.data, "--base-port", port)
    world.strangers["a removed user"] = removed
    world.restart("--base-port", port)

    for file in tmp_path.rglob("*"):
        if file.is_file() and (file.suffix == ".token" or VALUE in file.read_bytes()):
            assert not is_readable_by_others(file, tmp_path), file


def is_readable_by_others(file: Path, top: Path) -> bool:
    directories = (one for one in file.parents if one != top and one.is_relative_to(top))
    return bool(file.stat().st_mode & 0o044) and all(d.stat().st_mode & 0o011 for d in directories)


def test_a_staged_rollout_leaves_only_the_keys_open(tmp_path, stack) -> None:
    world = World(tmp_path, stack, nodes=1, has_tls=False)
    world.cluster.start()
    world.run("put", KEY, VALUE.decode())
    too_early = world.attempt("user", "add", "web", "--write", "web/", "--token", tmp_path / "web")
    assert too_early.status == 1 and "--operate" in too_early.err

    world.run("user", "add", "ops", "--operate", "--password", "--keep-keys")

    assert world.access(Principal()) == KEY_ACCESS
    eve = ("user", "add", "eve", "--operate", "--token", tmp_path / "eve")
    assert world.attempt(*eve, XDG_CONFIG_HOME=str(tmp_path / "elsewhere")).status == 1
    world.run("access", "on", "--yes")
    wait_for(lambda: world.access(Principal()) == NO_ACCESS, "the gateway to notice")
    world.check()


@pytest.mark.parametrize("has_tls", [False, True])
def test_an_admin_password_protects_an_existing_cluster(tmp_path, stack, has_tls) -> None:
    world = World(tmp_path, stack, nodes=3, has_tls=has_tls)
    world.cluster.start()
    world.run("put", KEY, VALUE.decode())

    world.cluster.settings["SHARDKV_ADMIN_PASSWORD_FILE"] = str(world.password)
    world.restart()

    world.step("login", "admin")
    world.add_tenants()


@pytest.mark.parametrize(
    ("command", "has_tls"),
    [("node", False), ("node", True), ("auto", True)],
)
def test_an_admin_password_protects_an_embedded_store(tmp_path, stack, command, has_tls) -> None:
    world = World(tmp_path, stack, nodes=1, has_tls=has_tls)
    make_store(tmp_path / "store")
    (address,) = world.cluster.endpoints
    flags = ["--data", str(tmp_path / "store"), "--client", address]
    flags += ["--node", "embedded", "--seeds", address] * (command == "auto")
    env = environment(**world.cluster.settings, SHARDKV_ADMIN_PASSWORD_FILE=str(world.password))

    world.cluster.adopt(subprocess.Popen([*PROGRAM, command, *flags], env=env))

    world.check_while_starting()
    world.step("login", "admin")
    assert world.run("get", KEY).out == VALUE


def test_a_node_does_not_start_open_if_it_cannot_use_the_admin_password(tmp_path, stack) -> None:
    world = World(tmp_path, stack, nodes=1, has_tls=False)
    make_store(tmp_path / "store")
    world.password.write_text("short")
    world.cluster.settings["SHARDKV_ADMIN_PASSWORD_FILE"] = str(world.password)

    node = world.start_node("store", "--client", world.cluster.endpoints[0])

    assert node.wait(SOON) == 2
    assert "admin_password_file" in (tmp_path / "store.err").read_text()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_leaves_another_accounts_directories_unchanged(tmp_path, stack) -> None:
    world = World(tmp_path, stack, nodes=1, has_tls=False)
    world.cluster.start()
    assert world.cluster.interrupt() == 0
    data, store, (address,) = world.cluster.data, tmp_path / "data/store", world.cluster.endpoints
    make_store(store)
    for path in (data, *data.rglob("*")):
        if path.name.lower().endswith("lock") and path.parent.name not in ("log", "data"):
            path.unlink()
        else:
            os.chown(path, 54321, 54321)

    for words in (
        ("up", "--data", data),
        ("node", "--data", data / "n1"),
        ("node", "--data", store, "--client", address),
        ("auto", "--data", store, "--node", "embedded", "--client", address, "--seeds", address),
        ("ctl", "salvage", data / "n1", "--endpoints", address),
    ):
        ended = subprocess.run(
            [*PROGRAM, *map(str, words)], env=environment(), capture_output=True, timeout=SOON
        )
        assert ended.returncode == 4 and b"UID 54321" in ended.stderr, ended
        assert not [path for path in data.rglob("*") if path.lstat().st_uid != 54321], words


class ThreeMachines:
    """Three nodes whose directories are not neighbours, so that they find no secret by themselves.

    The first one began as an embedded store, and generated a secret.
    """

    def __init__(self, world: World, program: tuple[str, ...]) -> None:
        self._world = world
        self.directories = [world.directory / name / name / name for name in ("a", "b", "c")]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        create = f"import shardkv; shardkv.open({str(self.directories[0])!r}).close()"
        self.directories[0].parent.mkdir(parents=True)
        subprocess.run([program[0], "-c", create], cwd=program[-1], check=True)
        for number in range(3):
            self.start(number, program)

    def start(self, number: int, program: tuple[str, ...] = PROGRAM, **env: str) -> None:
        cluster = self._world.cluster
        if number in self._processes:
            stop(self._processes[number])
        name, address = ("embedded", "n1", "n2")[number], cluster.endpoints[number]
        flags = ["--data", str(self.directories[number]), "--node", name, "--client", address]
        self._processes[number] = subprocess.Popen(
            [*program, "auto", *flags, "--seeds", ",".join(cluster.endpoints)],
            env=environment(**cluster.settings, **env),
        )
        cluster.adopt(self._processes[number])
        wait_for(lambda: listens(address), f"{name} to listen")

    def share_secret(self) -> None:
        for directory in self.directories[1:]:
            shutil.copy(self.directories[0] / node_secret.FILE, directory)


def wait_until_redundant(world: World, **env: str) -> None:
    words = ("ctl", "wait", "--redundant")
    wait_for(lambda: world.attempt(*words, **env).status == 0, "three replicas", 3 * SOON)


def old_cli(world: World, old: tuple[str, ...], *words: str) -> subprocess.CompletedProcess[str]:
    env = environment(
        SHARDKV_ENDPOINTS=",".join(world.cluster.endpoints),
        XDG_CONFIG_HOME=str(world.directory / "config"),
        **(variables(world.tls) if world.tls else {}),
    )
    return subprocess.run(
        [*old, *words], input=PASSWORD, env=env, capture_output=True, text=True, check=True
    )


@pytest.mark.parametrize("has_secret", [True, False])
def test_a_rolling_upgrade_requires_the_secret_once_all_nodes_have_it(tmp_path, stack, has_secret):
    world = World(tmp_path, stack, nodes=3, has_tls=True)
    old = version_of(RELEASE_0_9, tmp_path / "old")
    machines = ThreeMachines(world, old)
    wait_until_redundant(world)
    if has_secret:
        machines.share_secret()
    world.run("put", KEY, VALUE.decode())
    old_cli(world, old, "user", "add", "ops", "--operate", "--password")
    old_cli(world, old, "access", "on", "--yes")
    old_cli(world, old, "user", "add", "old", "--write", "tenant", "--token", f"{tmp_path}/token")
    world.owner = Principal(world.tls, tmp_path / "token")

    for number in range(3):
        exact = world.attempt("user", "add", "one", "--read-key", "k", "--token", tmp_path / "one")
        assert exact.status == 1 and "upgrade" in exact.err
        machines.start(number)
        wait_until_redundant(world)
        assert world.access(world.owner) == KEY_ACCESS

    if not has_secret:
        assert b"n1, n2" in next(
            line for line in world.run("status").out.splitlines() if b"node secret" in line
        )
        machines.share_secret()
    wait_for(lambda: b"node secret" not in world.run("status").out, "the secret to be required")
    world.check()
    wait_until_redundant(world)
    one = world.add("one", "--read-key", KEY)
    assert old_cli(world, old, "get", KEY, "--token-file", str(one.token)).stdout == VALUE.decode()

    (machines.directories[2] / node_secret.FILE).unlink()
    machines.start(2)
    machines.start(0)
    world.cluster.endpoints.pop()
    world.check_while_starting()
    world.check()


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_rolling_restart_can_add_the_secret_and_the_admin_password(tmp_path, stack, has_tls):
    """This is what setting `auth.secretName` does to a Helm release."""
    world = World(tmp_path, stack, nodes=3, has_tls=has_tls)
    machines = ThreeMachines(world, version_of(RELEASE_0_9, tmp_path / "old"))
    wait_until_redundant(world)
    world.run("put", KEY, VALUE.decode())
    (tmp_path / "secret").write_text("5e" * 32)
    secret = {"SHARDKV_NODE_SECRET_FILE": str(tmp_path / "secret")}

    for number in (2, 1, 0):
        machines.start(number, SHARDKV_ADMIN_PASSWORD_FILE=str(world.password), **secret)
        wait_until_redundant(world, **secret)
        assert http_status(Principal(world.tls), world.cluster.endpoints[number]) in (401, 503)

    world.check_while_starting()
    wait_for(lambda: not world.access(world.strangers["a node's name"]), "the secret's check")
    world.step("login", "admin")


def test_an_upgrade_leaves_a_cluster_with_users_open_and_says_so(tmp_path, stack) -> None:
    world = World(tmp_path, stack, nodes=1, has_tls=False)
    old = version_of(RELEASE_0_9, tmp_path / "old")
    world.cluster.settings["PYTHONPATH"] = old[-1]
    world.cluster.start()
    world.run("put", KEY, VALUE.decode())
    old_cli(world, old, "user", "add", "ops", "--operate", "--password")
    assert world.cluster.interrupt() == 0

    del world.cluster.settings["PYTHONPATH"]
    world.cluster.settings["SHARDKV_ADMIN_PASSWORD_FILE"] = str(world.password)
    world.cluster.start()

    assert world.access(Principal()) == KEY_ACCESS
    assert b"`shardkv access on`" in world.run("status").out
    world.run("access", "on", "--yes")
    assert b"`shardkv access on`" not in world.run("status").out
