"""Tests that the Redis gateway's flags and the clients' connection options take effect.

They connect to a node that requires client certificates.
"""

import asyncio
import json
import os
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv import aio
from shardkv.cli.main import run
from shardkv.cli.redis import redis
from shardkv.process import gateway, logs
from shardkv.settings.tls import TlsFiles
from tests.support.certs import Authority
from tests.support.options.cli_endpoints import CONNECTION
from tests.support.ports import free_port
from tests.support.redis_wire import is_error, wired
from tests.support.threaded_nodes import (
    WAIT_SECONDS,
    ThreadedNode,
    client_context,
    http_request,
    threaded_node,
    tls_settings,
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ThreadedNode]:
    directory = tmp_path_factory.mktemp("connections")
    files = Authority(directory / "ca").sign("n1", ["n1", "IP:127.0.0.1"])
    with threaded_node(directory / "node", **tls_settings(files)) as running:
        yield running


def connection_flags(node: ThreadedNode) -> list[str]:
    files = [f"--{name.replace('_', '-')}={path}" for name, path in tls_settings(node.tls).items()]
    return ["--endpoints", node.given["client"], *files]


def without_certificate(node: ThreadedNode) -> TlsFiles:
    return node.tls._replace(certificate=None, key=None)


def gateway_config(*flags: str) -> gateway.GatewayConfig | None:
    """Return what `shardkv redis` would run with, or None if it exits first."""
    configs = [None]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gateway, "run", lambda config, _: configs.append(config))
        patch.setattr(logs, "to_stream", lambda: None)
        run(["redis", *flags])
    return configs[-1]


@contextmanager
def running_gateway(node: ThreadedNode, *flags: str) -> Iterator[Any]:
    """Run a gateway until its lifeline closes, and yield a function that sends it a command."""
    port, (lifeline, parent), url = free_port(), os.pipe(), Future()
    flags += (f"--listen=127.0.0.1:{port}", f"--lifeline={lifeline}", *connection_flags(node))

    async def ask(command: list[str], tls: TlsFiles | None) -> Any:
        async with wired(port, ssl=tls and client_context(tls)) as wire:
            return await wire.ask(*command)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gateway, "tune_garbage_collector", lambda: None)
        serve = gateway._serve(gateway_config(*flags), url.set_result)
        serving = asyncio.run_coroutine_threadsafe(serve, node.loop)
        try:
            url.result(WAIT_SECONDS)
            yield lambda *command, tls=None: node.run(ask(command, tls))
        finally:
            os.close(parent)
            serving.result(WAIT_SECONDS)
            os.close(lifeline)


def test_gateway_has_its_timeout_http_port_and_script_policy(
    node: ThreadedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    http, timeouts, connected = f"127.0.0.1:{free_port()}", set(), aio.connected

    def record(endpoints: Any, timeout: float, *more: Any, **options: Any) -> Any:
        timeouts.add(timeout)
        return connected(endpoints, timeout, *more, **options)

    monkeypatch.setattr(aio, "connected", record)
    with running_gateway(node, "--no-scripts", "--http", http, "--timeout", "17") as ask:
        assert ask("GET", "ready") == b"yes"
        assert "--no-scripts" in ask("EVAL", "return 1", "0").value
        assert http_request(http, "GET", "/readyz", tls=node.tls)[0] == 200
    assert timeouts == {17}


@pytest.mark.long
def test_tls_gateway_requires_a_certificate_unless_told_otherwise(node: ThreadedNode) -> None:
    with running_gateway(node, "--listen-tls") as ask:
        assert ask("GET", "ready", tls=node.tls) == b"yes"
        assert is_error(ask("GET", "ready", tls=without_certificate(node)), "NOAUTH")
    with running_gateway(node, "--listen-tls", "--no-tls-client-auth") as ask:
        assert ask("GET", "ready", tls=without_certificate(node)) == b"yes"


def test_flags_decide_whether_the_gateway_starts(capsys: pytest.CaptureFixture[str]) -> None:
    endpoints, public = "--endpoints=unused.invalid:1", "--listen=0.0.0.0:1"
    assert gateway_config(endpoints, public, "--insecure-listen").listen == ("0.0.0.0", 1)
    for flag, advice in ((public, "--insecure-listen"), ("--token-file=token", "AUTH")):
        assert gateway_config(endpoints, flag, "--json") is None
        assert advice in json.loads(capsys.readouterr().err)["error"]
    assert gateway_config(endpoints, "--commands") is None
    assert "HSET" in capsys.readouterr().out


def test_every_gateway_flag_is_used_in_this_file() -> None:
    source = Path(__file__).read_text()
    for option in redis.params:
        flags = (*option.opts, *option.secondary_opts)
        assert option.name in CONNECTION or any(
            f'"{flag}{end}' in source for flag in flags for end in '"='
        )


def test_clients_use_their_certificate_and_timeout(
    node: ThreadedNode, capsys: pytest.CaptureFixture[str]
) -> None:
    endpoints = [node.given["client"]]

    async def default_timeout() -> float:
        async with aio.connect(endpoints, tls=node.tls, timeout=17) as kv:
            return kv._operations.resolve_timeout(None)

    assert node.run(default_timeout()) == 17
    with shardkv.connect(endpoints, tls=node.tls, timeout=17) as store:
        assert (store.get("ready"), store._wrapped._operations.resolve_timeout(None)) == (
            b"yes",
            17,
        )
    assert run(["get", "ready", *connection_flags(node)]) == 0
    assert capsys.readouterr().out == "yes"
    assert node.http("GET", "/kv/ready", tls=without_certificate(node))[0] == 403


def test_command_reads_its_token_file(
    node: ThreadedNode, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["get", "ready", f"--token-file={tmp_path}/absent", *connection_flags(node)]) != 0
    assert f"{tmp_path}/absent" in capsys.readouterr().err
