"""Production nodes in a thread of the test's process, where a test can inspect their components.

Each node is a cluster of its own, with real ports and databases.
"""

import asyncio
import http.client
import ssl
import threading
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shardkv.datadir import node_directory
from shardkv.process import auto
from shardkv.process.node import Node
from shardkv.process.run import load_settings
from shardkv.settings.tls import TlsFiles
from tests.support.ports import free_base_port

WAIT_SECONDS = 30


class _ThreadLoop(asyncio.SelectorEventLoop):
    def add_signal_handler(self, *_: Any) -> None:
        """Do nothing, because only the main thread gets signals."""


@contextmanager
def _loop_in_thread() -> Iterator[asyncio.AbstractEventLoop]:
    with asyncio.Runner(loop_factory=_ThreadLoop) as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class ThreadedNode:
    """A running node.

    Attributes:
        given: The values of the settings that are not at their default.
        flags: The flags with which the node would start again.
    """

    node: Node

    def __init__(
        self, directory: Path, given: dict[str, Any], loop: asyncio.AbstractEventLoop
    ) -> None:
        self.directory, self.given, self.loop = directory, given, loop
        self.flags = as_flags(given)
        self.tls = None
        if "tls_ca" in given:
            self.tls = TlsFiles(
                ca=given["tls_ca"], certificate=given["tls_cert"], key=given["tls_key"]
            )

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(WAIT_SECONDS)

    def http(
        self, method: str, target: str, body: str | None = None, **options: Any
    ) -> tuple[int, str]:
        """Return the status and body of a response; see `http_request`."""
        return http_request(self.given["http"], method, target, body, **{"tls": self.tls} | options)


def http_request(
    address: str,
    method: str,
    target: str,
    body: str | None = None,
    *,
    headers: Mapping[str, str] = {},
    tls: TlsFiles | None = None,
) -> tuple[int, str]:
    if tls is None:
        connection = http.client.HTTPConnection(address, timeout=WAIT_SECONDS)
    else:
        connection = http.client.HTTPSConnection(
            address, timeout=WAIT_SECONDS, context=client_context(tls)
        )
    with closing(connection):
        connection.request(method, target, body, dict(headers))
        response = connection.getresponse()
        return response.status, response.read().decode()


def client_context(tls: TlsFiles) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=tls.ca)
    if tls.certificate is not None:
        context.load_cert_chain(tls.certificate, tls.key)
    return context


def addresses(host: str = "127.0.0.1") -> dict[str, str]:
    port = free_base_port(1)
    return {name: f"{host}:{port + at}" for at, name in enumerate(("client", "peer", "http"))}


def tls_settings(files: TlsFiles) -> dict[str, Any]:
    return {"tls_ca": files.ca, "tls_cert": files.certificate, "tls_key": files.key}


def as_flags(given: Mapping[str, Any]) -> dict[str, str]:
    return {key: ",".join(v) if isinstance(v, tuple) else str(v) for key, v in given.items()}


@contextmanager
def threaded_node(directory: Path, **given: Any) -> Iterator[ThreadedNode]:
    """Start a node as `shardkv auto` does, and bootstrap a cluster on it."""
    given = {"node": "n1", "shards": 2, "ballast_bytes": 0} | given
    given |= {} if "client" in given else addresses()
    stored = {key: given[key] for key in ("node", "shards", "client", "peer", "http")}
    node_directory.create(directory, cluster=b"c" * 16, settings=stored, generated_id=True)
    settings, fatal = load_settings(directory, as_flags(given), None), []

    def reload():
        return load_settings(directory, running.flags, None)

    async def start() -> None:
        running.node = Node(
            directory, settings, node_directory.identity(directory), fatal.append, reload
        )
        stack.callback(lambda: running.run(running.node.stop(hand_over=False)))
        await running.node.start()
        alone = replace(settings.config, seeds=(settings.config.client,))
        await auto._bootstrap(directory, auto.BootstrapOptions(groups=1, replicas=1), alone)
        await running.node._components.kv.put("ready", "yes", timeout=WAIT_SECONDS)

    with ExitStack() as stack:
        running = ThreadedNode(directory, given, stack.enter_context(_loop_in_thread()))
        with pytest.MonkeyPatch.context() as patch:  # The bootstrap retries after both delays.
            patch.setattr(auto, "POLL_SECONDS", 0.01)
            patch.setattr(auto, "CONTROLLER_SECONDS", 0.1)
            running.run(start())
        yield running
    assert not fatal
