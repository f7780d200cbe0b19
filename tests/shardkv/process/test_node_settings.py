"""Tests that every setting takes effect in a node that is assembled as in production.

A probe reads a setting back from a running node: from its behavior where that is quick, and
otherwise from each component that uses the setting. The components' own tests cover what they do
with it. A setting without a probe or a test of its own fails the last test.
"""

import json
import logging
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib import import_module
from pathlib import Path
from typing import Any

import grpc
import pytest

import shardkv
from labrpc.grpc import kv_pb2 as kv
from raft.disk import leveldb_binding
from shardkv.datadir import node_directory
from shardkv.datadir.disk_space import BALLAST_FILE, DiskUsage
from shardkv.frontend.error_types import error_row
from shardkv.process import logs
from shardkv.process.run import _open_log
from shardkv.settings import sources
from shardkv.settings.table import TABLE, ConfigError
from tests.support.certs import Authority
from tests.support.http import JSON
from tests.support.processes import wait_for
from tests.support.threaded_nodes import (
    ThreadedNode,
    addresses,
    as_flags,
    threaded_node,
    tls_settings,
)
from tests.support.users import basic

TUNED = {
    "node": "tuned", "location": "eu/a", "listen_host": "127.0.0.1", "direct_port_offset": 6,
    "http_get_writes": True, "http_actions": "off", "rights_age_max_seconds": 77, "shards": 3,
    "heartbeat_ms": 125, "election_min_ms": 750, "election_max_ms": 1250, "read_leases": True,
    "raft_log_bytes_max": 1_000_000, "raft_log_keep_entries": 123,
    "hinted_handoff_prefixes": ("a/", "b/"),
    "write_quorum": 2, "heal": False, "heal_grace_seconds": 500, "heal_suspect_seconds": 7,
    "heal_dead_seconds": 41, "free_percent_min": 1, "ballast_bytes": 8192, "compression": "snappy",
    "bloom_filter_bits": 11, "log_bytes_max": 70_000, "log_files": 5,
}  # fmt: skip
"""Related settings have different values, so that a swap is noticed."""
OTHER = {"direct_connections": False, "http_actions": "any", "free_percent_min": 0}
"""The second node, which shows that the probes also read back the defaults."""


class Parts:
    """The components of a running node."""

    def __init__(self, running: ThreadedNode, database: dict[str, Any]) -> None:
        self.running, self.node, self.database = running, running.node, database
        components = self.node._components
        self.host, self.assembly = components.assembly.host, components.assembly
        self.background, self.http = components, components.http
        self.healer = self.background.maintenance.healer
        self.cores = [replica.core for replica in self.host.replicas.values()]
        self.transports = [self.node._client_transport, self.node._peer_transport]
        self.servers = [transport.server for transport in self.transports]
        wait_for(lambda: self.assembly.feed.view.directory.nodes, "the registration")
        ((self.name, self.registered),) = self.assembly.feed.view.directory.nodes.items()


def ballast_bytes(parts: Parts) -> list[int]:
    return [sum(file.stat().st_size for file in parts.running.directory.glob(BALLAST_FILE))]


async def location(parts: Parts) -> str:
    return parts.healer._own().location or "off"


async def free_percent_min(parts: Parts) -> list[int]:
    """Return the lowest percentage at which the groups and the healer consider a disk usable."""
    monitor, usable = parts.node._disk_space, {}
    with pytest.MonkeyPatch.context() as patch:
        for percent in range(10, -1, -1):
            free = (percent << 40) + (1 << 30)  # The reserve applies even at 0%.
            patch.setattr(monitor, "_read_usage", partial(DiskUsage, free, 100 << 40))
            monitor.check()
            verdicts = parts.assembly._services.has_disk_space(), parts.healer._own().has_disk_space
            usable |= {at: percent for at, has_space in enumerate(verdicts) if has_space}
    monitor.check()
    return [usable[0], usable[1]]


def audit_log(parts: Parts) -> Any:
    return parts.node._auth.audit_writer._sink


def listen_hosts(parts: Parts) -> list[str]:
    bound = [*(server._bind for server in parts.servers), parts.http.config.address]
    advertised = parts.registered.client, parts.registered.peer, parts.registered.http
    return ["off" if each in advertised else each.partition(":")[0] for each in bound]


def direct_connections(parts: Parts) -> list[bool]:
    async def of_watches() -> bool:
        transport = parts.node._auth.make_watch_transport()
        await transport.close()
        return transport._direct

    ports = [each._direct for each in (*parts.transports, *parts.servers)]
    return [*ports, parts.running.run(of_watches())]


def http_actions(parts: Parts) -> list[str]:
    def is_allowed(**headers: str) -> bool:
        headers |= JSON | {"shardkv-confirm": "move"}
        status, _ = parts.running.http("POST", "/cluster/move", "{}", headers=headers)
        return {400: True, 403: False}[status]

    return ["any" if is_allowed(forwarded="for=proxy") else "loopback" if is_allowed() else "off"]


PROBES: dict[str, Callable[[Parts], list[Any]]] = {
    "node": lambda p: [p.name, json.loads(p.running.http("GET", "/status")[1])["node"]],
    "location": lambda p: [p.running.run(location(p))],
    "client": lambda p: [p.registered.client, p.transports[0].address],
    "peer": lambda p: [p.registered.peer, p.transports[1].address],
    "http": lambda p: [p.registered.http],
    "listen_host": listen_hosts,
    "direct_connections": direct_connections,
    "direct_port_offset": lambda p: [server._direct_port_offset for server in p.servers],
    "http_get_writes": lambda p: [p.running.http("GET", "/set?key=k&value=v")[0] == 200],
    "http_actions": http_actions,
    "seeds": lambda p: [tuple(p.node._seed_addresses()[:-1])],  # The last is the node itself.
    "rights_age_max_seconds": lambda p: [p.node._auth.access._age_max],
    "shards": lambda p: [len(p.assembly.feed.view.config.shards)],
    "heartbeat_ms": lambda p: [
        p.host._sender._hold_seconds * 1000,
        *(core.config.heartbeat_seconds * 1000 for core in p.cores),
    ],
    "election_min_ms": lambda p: [core.config.election_seconds_min * 1000 for core in p.cores],
    "election_max_ms": lambda p: [core.config.election_seconds_max * 1000 for core in p.cores],
    "read_leases": lambda p: [p.host.replicas[1].core._state.lease_clock is not None],
    "raft_log_bytes_max": lambda p: [p.host._compaction.log_bytes_max],
    "raft_log_keep_entries": lambda p: [p.host._compaction.keep_entries],
    "hinted_handoff_prefixes": lambda p: [tuple(p.assembly.hint_queue.status().prefixes)],
    "write_quorum": lambda p: [p.assembly.replica_waits._write_quorum],
    "heal": lambda p: [p.healer._policy.heal, p.background.scrubber._heal],
    "heal_grace_seconds": lambda p: [p.healer._policy.grace_seconds],
    "heal_suspect_seconds": lambda p: [p.healer._policy.suspect_seconds],
    "heal_dead_seconds": lambda p: [p.healer._policy.dead_seconds],
    "free_percent_min": lambda p: p.running.run(free_percent_min(p)),
    "ballast_bytes": ballast_bytes,
    "compression": lambda p: [p.database["compression"] or "none"],
    "bloom_filter_bits": lambda p: [p.database["bloom_filter_bits"]],
    "log_bytes_max": lambda p: [audit_log(p)._bytes_max],
    "log_files": lambda p: [audit_log(p)._files],
}
TESTED: set[str] = set()


def covers(*settings: str) -> Callable[[Any], Any]:
    """Declare the settings that a test checks without a probe."""
    TESTED.update(settings)
    return lambda test: test


@contextmanager
def opened_databases() -> Iterator[dict[str, dict[str, Any]]]:
    """Record the latest options of each LevelDB database, by the name of its directory."""
    module = import_module(leveldb_binding.MODULES[leveldb_binding.binding().name])
    opened, real = {}, module.DB

    def record(path: Any, **options: Any) -> Any:
        opened[Path(os.fsdecode(path)).name] = options
        return real(path, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "DB", record)
        leveldb_binding.binding.cache_clear()
        try:
            yield opened
        finally:
            leveldb_binding.binding.cache_clear()


@contextmanager
def probed_node(directory: Path, **given: Any) -> Iterator[Parts]:
    with opened_databases() as opened, threaded_node(directory / "node", **given) as running:
        yield Parts(running, opened[node_directory.DATA_DATABASE])


def assert_probes_match(parts: Parts) -> None:
    expected = {name: {parts.running.given.get(name, TABLE[name].default)} for name in PROBES}
    assert {name: set(probe(parts)) for name, probe in PROBES.items()} == expected


def write_to_all(running: ThreadedNode) -> dict[str, str]:
    """Return the outcome of a put and a delete with consistency all, on each interface."""

    def python(store: Any, verb: str, seconds: float) -> str:
        try:
            getattr(store, verb)(
                *["k", "v"][: 1 + (verb == "put")], consistency="all", timeout=seconds
            )
        except shardkv.ShardKVError as error:
            return error_row(error).name
        return "ok"

    def http(verb: str, seconds: float) -> str:
        _, body = running.http(verb.upper(), f"/kv/k?consistency=all&timeout={seconds}", "v")
        return json.loads(body or "{}").get("type", "ok").removeprefix("/problems/")

    def typed(channel: grpc.Channel, verb: str, seconds: float) -> str:
        request = getattr(kv, f"{verb.title()}Request")(key=b"k", consistency=kv.ALL)
        try:
            channel.unary_unary(f"/shardkv.v1.Kv/{verb.title()}")(
                request.SerializeToString(), seconds
            )
        except grpc.RpcError as error:
            return dict(error.trailing_metadata()).get("shardkv-error-type", "outcome-unknown")
        return "ok"

    def outcome(write: Callable[[str, float], str], verb: str) -> str:
        """The wait lasts for the whole timeout, so use the shortest in which the write commits."""
        outcomes = (write(verb, seconds) for seconds in (0.4, 2, 10))
        return next(each for each in outcomes if each not in ("unavailable", "outcome-unknown"))

    address = running.given["client"]
    with (
        shardkv.connect([address]) as store,
        grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel,
        ThreadPoolExecutor(6) as pool,
    ):
        writes = {"python": partial(python, store), "http": http, "grpc": partial(typed, channel)}
        started = {
            f"{name} {verb}": pool.submit(outcome, write, verb)
            for name, write in writes.items()
            for verb in ("put", "delete")
        }
        return {name: future.result() for name, future in started.items()}


@pytest.mark.timing  # A gRPC error must arrive in the short margin before the call's deadline.
def test_tuned_node_uses_its_settings_and_enforces_its_write_quorum(tmp_path: Path) -> None:
    own = addresses("localhost")
    seeds = (own["client"].replace("localhost", "127.0.0.1"),)
    with probed_node(tmp_path, **TUNED, **own, seeds=seeds) as parts:
        assert_probes_match(parts)
        hints = parts.node._components.kv._internals.hints
        assert hints._sender is not None, "HTTP and gRPC must store hinted writes on this node"
        outcomes = write_to_all(parts.running)
    assert outcomes == dict.fromkeys(outcomes, "not-enough-replicas")


@contextmanager
def span_collector() -> Iterator[tuple[str, list[str]]]:
    """Yield the URL of a collector and the paths to which spans were posted."""
    paths = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            paths.append(self.path)
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}", paths
        finally:
            server.shutdown()


@covers("tls_ca", "tls_cert", "tls_key", "tls_client_auth", "trace_endpoint", "trace_per_million")
def test_node_with_tls_and_tracing_uses_its_settings(tmp_path: Path) -> None:
    """`test_connection_options.py` has a node that requires client certificates."""
    files = Authority(tmp_path / "ca").sign("n1", ["n1", "IP:127.0.0.1"])
    given = tls_settings(files) | OTHER | {"tls_client_auth": False, "trace_per_million": 10**6}
    with (
        span_collector() as (url, paths),
        probed_node(tmp_path, **given, trace_endpoint=url) as parts,
    ):
        running = parts.running
        running.tls = files._replace(certificate=None, key=None)
        assert_probes_match(parts)
        with shardkv.connect([running.given["client"]], tls=running.tls) as store:
            assert store.get("ready") == b"yes"

        assert running.http("PUT", "/kv/k?consistency=all", "v")[0] == 204
        parts.node._tracing.provider.force_flush()
        assert set(paths) == {"/v1/traces"}
        assert parts.assembly._services.tracing is parts.http.start_node.tracing is not None
        assert "{1.0}" in parts.node._tracing.provider.sampler.get_description()


@pytest.mark.long
@covers("node_secret_file", "admin_password_file")
def test_node_requires_the_password_or_secret_from_its_files(tmp_path: Path) -> None:
    texts = {"node_secret_file": "s" * 40, "admin_password_file": "correct horse battery"}
    for name, text in texts.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(text)
    with threaded_node(tmp_path / "node", **{name: tmp_path / name for name in texts}) as running:
        login = basic("admin", texts["admin_password_file"])
        wait_for(lambda: running.node._auth.authenticator.has_table, "the user table")
        assert running.http("GET", "/kv/ready")[0] == 401
        assert running.http("GET", "/kv/ready", headers=login)[0] == 200
        assert running.node._auth.secret == texts["node_secret_file"].encode()


@covers("insecure_listen")
def test_public_address_without_tls_needs_insecure_listen() -> None:
    flags = {"node": "n1", "listen_host": "0.0.0.0"}
    with pytest.raises(ConfigError, match="insecure_listen"):
        sources.load(flags=flags)
    assert sources.load(flags=flags | {"insecure_listen": "true"}).warnings


@pytest.fixture
def root_logger(monkeypatch: pytest.MonkeyPatch) -> Iterator[logging.Logger]:
    """A root logger that a test may configure."""
    root = logging.RootLogger(logging.WARNING)
    monkeypatch.setattr(logging, "root", root)
    monkeypatch.setattr(logging, "raiseExceptions", True)
    yield root
    logging.captureWarnings(False)
    for handler in root.handlers:
        handler.close()


@covers("log_to", "log_level", "log_format")
@pytest.mark.parametrize("log_to", TABLE["log_to"].choices)
def test_log_has_its_destination_level_and_format(
    log_to: str, root_logger: logging.Logger, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    flags = as_flags(TUNED) | {"log_to": log_to, "log_level": "error", "log_format": "json"}
    _open_log(tmp_path, sources.load(flags=flags))
    root_logger.warning("hidden")
    root_logger.error("shown")
    logs.flush(30)

    if log_to == "file":
        sink = root_logger.handlers[0].writer._sink
        assert (sink._bytes_max, sink._files) == (TUNED["log_bytes_max"], TUNED["log_files"])
        text = (tmp_path / node_directory.LOG_FILE).read_text()
    else:
        text = capfd.readouterr().err
    assert json.loads(text)["message"] == "shown"


def test_embedded_store_uses_its_storage_settings(tmp_path: Path) -> None:
    shardkv.open(tmp_path / "store", shards=1).close()
    with (tmp_path / "store" / node_directory.SETTINGS_FILE).open("a") as file:
        file.write("compression: snappy\nbloom_filter_bits: 11\n")
    with opened_databases() as opened:
        shardkv.open(tmp_path / "store").close()
    options = opened[node_directory.DATA_DATABASE]
    assert (options["compression"], options["bloom_filter_bits"]) == ("snappy", 11)


def test_every_setting_is_tested_with_a_value_other_than_its_default() -> None:
    assert PROBES.keys() | TESTED == TABLE.keys()
    changed = {name for name, value in (TUNED | OTHER).items() if value != TABLE[name].default}
    assert PROBES.keys() - changed == {"client", "peer", "http", "seeds"}, "these get free ports"
