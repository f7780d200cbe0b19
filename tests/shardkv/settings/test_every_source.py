"""Tests that every command that starts nodes applies each setting from each source, or refuses it.

The cases come from the table of settings. A command runs until its node has loaded its settings,
and a command that would start a child process is followed into that child.
"""

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest

from raft.disk.records import NodeIdentity
from raft.types import NodeId
from shardkv.cli import demo
from shardkv.cli.main import SERVER_COMMANDS, run
from shardkv.datadir import node_directory
from shardkv.process import auto
from shardkv.process.up import Launcher
from shardkv.settings import sources, values
from shardkv.settings.sources import Settings
from shardkv.settings.table import TABLE, NodeConfig
from tests.support.certs import Authority
from tests.support.ports import free_base_port

PORT: Final = free_base_port(2)
COMMANDS: Final = (*(name for name in SERVER_COMMANDS if name != "redis"), "demo")
SOURCES: Final = ("flag", "environment", "--config", "SHARDKV_CONFIG")
TLS: Final = frozenset({"tls_cert", "tls_key", "tls_ca"})
ADDRESSES: Final = frozenset({"client", "peer", "http"})


class Started(BaseException):
    """Stops a command at the point where it starts a child process."""


class Commands:
    """Runs command lines in this process, up to the start of their first node."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._loaded: list[NodeConfig] = []
        self._children: list[tuple[Sequence[str], Mapping[str, str]]] = []
        patch = monkeypatch.setattr
        patch("shardkv.process.run._run_logged", self._run_node)
        patch("shardkv.process.run._open_log", lambda *_: None)
        patch("shardkv.process.logs.to_stream", lambda **_: None)
        patch(auto._UninitializedNode, "wait_for_directory", _create_directory)
        patch(Launcher, "_wait_until_ready", _not_ready)
        patch("subprocess.Popen", self._spawn)
        patch(asyncio, "create_subprocess_exec", self._spawn_for_demo)
        patch(demo, "run", _start_demo)
        # Hundreds of directories are created, and no node opens its databases.
        patch("os.fsync", lambda _: None)
        patch(node_directory, "_create_databases", _skip_databases)
        patch(node_directory, "identity", _identity)

    def settings_of(self, words: Sequence[str], env: Mapping[str, str]) -> NodeConfig | None:
        """Return the settings of the command's node, or None if it exits with a usage error."""
        with self._monkeypatch.context() as patch:
            for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
                patch.delenv(name)
            for name, text in env.items():
                patch.setenv(name, text)
            status = run(words)
        if self._children:
            program, inherited = self._children[0]
            self._children.clear()
            return self.settings_of(program[program.index("shardkv") + 1 :], inherited)
        assert status == (0 if self._loaded else 2), words
        return self._loaded.pop() if self._loaded else None

    def _run_node(self, _: Path, settings: Settings, *__: object) -> int:
        self._loaded.append(settings.config)
        return 0

    def _spawn(self, program: Sequence[str], *, env: Mapping[str, str], **_: object) -> Any:
        self._children.append((program, env))
        return SimpleNamespace(poll=lambda: 0)

    async def _spawn_for_demo(self, *program: str, env: Mapping[str, str], **_: object) -> None:
        self._children.append((program, env))
        raise Started


async def _create_directory(node: Any, _: asyncio.Event) -> None:
    await asyncio.to_thread(node._create_directory, bytes(16), node._config.shards, b"")


async def _skip_databases(*_: object) -> None:
    pass


def _identity(directory: Path) -> NodeIdentity:
    name = sources.read_file(directory / sources.SETTINGS_FILE)["node"].joined
    return NodeIdentity(bytes(16), NodeId(name))


async def _not_ready(_: Launcher) -> int:
    return 1


def _start_demo(*, base_port: int, keep: Path, report: object) -> int:
    with suppress(Started):
        asyncio.run(demo.Cluster(keep, base_port).start())
    return 0


@pytest.fixture(scope="module")
def samples(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """A valid value for each setting that no command has as its default."""
    directory = tmp_path_factory.mktemp("samples")
    files = Authority(directory).sign("node", ["127.0.0.1", "localhost"])
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text("0123456789abcdef" * 4)
    by_key = {"tls_cert": files.certificate, "tls_key": files.key, "tls_ca": files.ca}
    by_kind = {
        values.NAME: "sample",
        values.LOCATION_OR_OFF: "eu/zone-a",
        values.ADDRESS: f"127.0.0.1:{PORT + 5}",
        values.ADDRESS_OR_OFF: "off",
        values.ADDRESSES: f"127.0.0.1:{PORT + 6}",
        values.HOST_OR_OFF: "127.0.0.2",
        values.PATH_OR_OFF: str(secret),
        values.PREFIXES: "cart/",
        values.URL_OR_OFF: f"http://127.0.0.1:{PORT + 7}",
    }

    def sample(key: str) -> object:
        row = TABLE[key]
        if row.choices:
            return next(choice for choice in row.choices if choice != row.default)
        if row.kind is values.BOOLEAN:
            return not row.default
        if row.kind is values.INTEGER:
            return row.default + 5
        return by_key.get(key) or by_kind[row.kind]

    return {key: str(sample(key)) for key in TABLE}


def command_line(command: str, data: Path, given: Mapping[str, str]) -> list[str]:
    """Return a command with the flags that it requires, except those for settings in `given`."""
    if command == "auto":
        needed = {"node": "n1", "client": f"127.0.0.1:{PORT}", "seeds": f"127.0.0.1:{PORT}"}
        flags = [f"--{key}={text}" for key, text in needed.items() if key not in given]
        return ["auto", f"--data={data}", *flags]
    if command == "node":
        node_directory.create(data, cluster=bytes(16), settings={"node": "n1"})
    return {
        "node": ["node", f"--data={data}"],
        "server": ["server", f"--data-dir={data}", "--node-id=n1"],
        "up": ["up", f"--data={data}", "--nodes=1", f"--base-port={PORT}"],
        "demo": ["demo", f"--keep={data}", f"--base-port={PORT}"],
    }[command]


def expected_refusals(command: str, source: str) -> set[str]:
    """Return the settings that a command cannot take from a source."""
    if command == "auto":
        return set()
    if command == "server":
        return set(TABLE) if source == "flag" else set()
    if command == "node":
        return {"node", "shards"} if source == "flag" else {"shards"}
    per_node = {*ADDRESSES, "node"} if source == "environment" else {*ADDRESSES, *TLS, "seeds"}
    if command == "up":
        return set(TABLE) - {"shards", "hinted_handoff_prefixes"} if source == "flag" else per_node
    is_flag = source in ("flag", "--config")
    return set(TABLE) if is_flag else per_node | {"shards", "admin_password_file"}


def not_applicable(command: str, source: str) -> set[str]:
    """Return the settings that, as documented, something else determines."""
    if source == "flag" or command == "auto" or (command, source) == ("demo", "--config"):
        return set()
    if command in ("up", "demo") and source == "environment":
        return {"seeds"}  # SHARDKV_SEEDS also tells clients where a cluster is.
    return {"node"}  # The name belongs to the directory, or to the required `--node-id`.


@pytest.mark.long_except("up-flag", "server-environment")
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("command", COMMANDS)
def test_each_setting_takes_effect_or_is_refused(
    command: str,
    source: str,
    samples: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    commands, refused, ignored = Commands(monkeypatch), set(), set()
    for key in sorted(TABLE.keys() - not_applicable(command, source)):
        given = {one: samples[one] for one in (TLS if key in TLS else {key})}
        if key == "admin_password_file":
            given["node_secret_file"] = samples["node_secret_file"]
        words, env = command_line(command, tmp_path / key, given), {}
        file = tmp_path / f"{key}.yaml"
        file.write_text(sources.render(given, "for a test"))
        if source == "flag":
            words += [f"{sources.flag(one)}={text}" for one, text in given.items()]
        elif source == "environment":
            env = {sources.variable(one): text for one, text in given.items()}
        elif source == "--config":
            words += ["--config", str(file)]
        else:
            env = {source: str(file)}

        config = commands.settings_of(words, env)

        if config is None:
            refused.add(key)
        elif getattr(config, key) != TABLE[key].read(given[key]):
            ignored.add(key)
    assert ignored == set()
    assert refused == expected_refusals(command, source)
