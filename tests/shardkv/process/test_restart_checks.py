"""A real node's restart rehearsal reaches every signal, and leaves the node in service."""

import json
import socket
from contextlib import ExitStack

import pytest

from shardkv.cli.main import run
from shardkv.cluster.backup.replication import PLAN_FILE, RestorePlan
from shardkv.datadir import node_directory, shard_count
from shardkv.node import rehearser
from shardkv.settings.values import ConfigError
from tests.support import certs
from tests.support.threaded_nodes import addresses, threaded_node, tls_settings

pytestmark = pytest.mark.long


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(rehearser, "PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(rehearser, "CONFIRM_SECONDS", 0.01)

    def start_node(**settings):
        running = stack.enter_context(threaded_node(tmp_path / "n1", **settings))
        monkeypatch.setenv("SHARDKV_ENDPOINTS", running.given["client"])
        return running

    with ExitStack() as stack:
        yield start_node


@pytest.fixture
def node(start):
    return start(election_min_ms=400)


@pytest.fixture
def tls(tmp_path, monkeypatch):
    """Return a node's TLS settings, and give the commands a copy of its certificate."""
    files = certs.Authority(tmp_path / "ca").sign("n1", ["IP:127.0.0.1"])
    for name, value in certs.variables(files).items():
        monkeypatch.setenv(name, value)
    return tls_settings(certs.install(files, tmp_path / "tls"))


def add_setting(line):
    def edit(directory):
        with (directory / "node.yaml").open("a") as file:
            file.write(f"{line}\n")

    return edit


def replace_log_with_directory(directory):
    (directory / "node.log").unlink(missing_ok=True)
    (directory / "node.log").mkdir()


DAMAGE = {
    "node.yaml": lambda directory: (directory / "node.yaml").unlink(),
    "hartbeat_ms": add_setting("hartbeat_ms: 50"),
    "missing.secret": add_setting("node_secret_file: missing.secret"),
    "records 7": lambda directory: shard_count.save(directory, 7),
    "node.log": replace_log_with_directory,
    PLAN_FILE: lambda directory: (directory / PLAN_FILE).write_text("{"),
}


@pytest.mark.parametrize("cause", DAMAGE)
def test_every_signal_reports_a_node_that_could_not_start(node, capsys, cause):
    assert run(["ctl", "wait"]) == 0
    DAMAGE[cause](node.directory)

    assert run(["ctl", "wait", "--timeout", "1"]) == 3
    assert cause in capsys.readouterr().err
    assert run(["status"]) == 1
    assert "cannot restart" in capsys.readouterr().out
    code, health = node.http("GET", "/health")
    assert code == 200
    assert cause in health
    assert "\nshardkv_restart_unsafe 1.0" in node.http("GET", "/metrics")[1]
    cluster = node.http("GET", "/cluster")[1]
    assert "cannot_restart" in [one["kind"] for one in json.loads(cluster)["findings"]]
    assert cause not in cluster, "every user can read this document"


def test_an_edited_port_must_be_free(node, capsys):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        node.flags["http"] = address

        assert run(["ctl", "wait", "--timeout", "1"]) == 3
        assert address in capsys.readouterr().err
    assert run(["ctl", "wait"]) == 0


def test_wait_waits_for_a_restore(node, capsys):
    RestorePlan((), 1, False).write(node.directory)

    assert run(["ctl", "wait", "--timeout", "1"]) == 3
    assert "restored groups" in capsys.readouterr().err
    assert run(["status"]) == 0
    (node.directory / PLAN_FILE).unlink()
    assert run(["ctl", "wait"]) == 0


def test_every_signal_shows_the_warnings_of_the_health_endpoint(node, capsys):
    warning = "election_min_ms (400) is below"

    assert warning in node.http("GET", "/health")[1]
    assert warning in node.http("GET", "/cluster")[1]
    for command in (["status", "--json"], ["ctl", "wait"]):
        assert run(command) == 0
        assert f"n1: {warning}" in "".join(capsys.readouterr())


def test_an_http_host_that_the_certificate_never_covered_is_only_a_warning(start, tls, capsys):
    ports = addresses()
    ports["http"] = ports["http"].replace("127.0.0.1", "localhost")
    start(**tls, **ports)

    assert run(["ctl", "wait", "--timeout", "3"]) == 0
    assert "cannot connect to http" in capsys.readouterr().err


def test_only_operators_see_the_paths_of_rejected_credentials(start, tls, tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.settings.tls.RELOAD_CHECK_SECONDS", 0)
    node = start(**tls)
    (node.directory / "node.secret.accepted").write_text("short")
    tls["tls_key"].rename(tmp_path / "moved.key")

    async def reports():
        await node.node._auth.reload()
        return [node.node._status.self_check(details) for details in (False, True)]

    public, full = node.run(reports())
    assert sum(str(tmp_path) in warning for warning in full.warnings) == 2
    assert str(tmp_path) not in repr(public)
    assert public.has_details


def test_a_node_with_users_needs_client_certificates_or_a_secret(start, tls, tmp_path, capsys):
    node = start(**tls)
    assert run(["user", "add", "ops", "--operate", "--token", str(tmp_path / "token")]) == 0
    assert run(["ctl", "wait"]) == 0
    node.flags["tls_client_auth"] = "false"

    assert run(["ctl", "wait", "--timeout", "1"]) == 3
    assert "node_secret_file" in capsys.readouterr().err


@pytest.fixture
def loader_of(tmp_path, monkeypatch):
    """Return the function with which a command that has `--config` would reload its settings."""
    loaders = []

    def record(_directory, _settings, _identity, load, *_):
        loaders.append(load)
        return 0

    def run_command(command, file):
        assert run([command, "--data", str(tmp_path / "n1"), "--config", str(file)]) == 0
        return loaders.pop()

    monkeypatch.setattr("shardkv.process.run._run_logged", record)
    monkeypatch.setattr("shardkv.process.run._open_log", lambda *_: None)
    monkeypatch.setattr("shardkv.cli.nodes.make_streams_nonblocking", lambda: None)
    settings = {"node": "n1", **addresses()}
    node_directory.create(tmp_path / "n1", cluster=b"c" * 16, settings=settings, generated_id=True)
    return run_command


def test_auto_rehearses_with_the_edited_addresses_of_its_file(loader_of, tmp_path):
    file = tmp_path / "shared.yaml"
    file.write_text("node: n1\nclient: 127.0.0.1:7400\nseeds: ['127.0.0.1:7400']\n")
    load = loader_of("auto", file)

    file.write_text(file.read_text().replace("7400", "7500"))
    assert load().config.peer == "127.0.0.1:7501"
    file.write_text("node: n1\nclient: 127.0.0.1:7400\n")
    with pytest.raises(ConfigError, match="seeds"):
        load()


def test_a_node_with_a_shared_file_still_needs_its_own(loader_of, tmp_path):
    file = tmp_path / "shared.yaml"
    file.write_text("log_level: info\n")
    load = loader_of("node", file)

    (tmp_path / "n1" / "node.yaml").unlink()
    with pytest.raises(ConfigError, match="missing required key node"):
        load()
