"""Tests that when two processes share a node name, the later exits and the earlier reports it."""

import asyncio
from collections.abc import Callable
from typing import cast

import pytest

from labrpc.inproc import InprocTransport
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.host.background import cancel_and_wait, start_background_task
from raft.types import NodeId
from shardctrler.types import Directory, NodeAddresses, View, first_config
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.node.duplicate_nodes import DuplicateNodeDetector
from shardkv.protocol import admin

OTHER = "other:1"


class FakeFeed:
    """A feed whose newest view has n1 at the other process's address."""

    view = View(
        first_config(1),
        Directory(1, nodes={NodeId("n1"): NodeAddresses(client=OTHER, peer="other:2")}),
    )

    def listen(self, listener: Callable[[], None]) -> None:
        listener()

    def unlisten(self, listener: Callable[[], None]) -> None:
        pass


def meets(other_uptime_ms: int) -> tuple[list[Exception], tuple[str, ...]]:
    """Return the fatal errors and the warnings of a process that has run for one second."""
    ends: list[Exception] = []

    async def main() -> tuple[str, ...]:
        async def status(body: bytes) -> bytes:
            return admin.encode(
                admin.NodeStatus(
                    node="n1", cluster=b"c", version="0", pid=7, boot=2,
                    uptime_ms=other_uptime_ms, client=OTHER, peer="other:2", http="", nshards=1,
                    state="running", config_number=0, known=(), replicas=(),
                )
            )  # fmt: skip

        transport = InprocTransport(Address(OTHER))
        transport.serve(admin.STATUS, status)
        namesakes = DuplicateNodeDetector(
            transport, cast(ConfigFeed, FakeFeed()), node="n1", client="here:1", boot=1,
            uptime=lambda: 1000, on_duplicate=ends.append,
        )  # fmt: skip
        task = start_background_task(namesakes.run(), "the service failed")
        await asyncio.sleep(0.2)
        warnings = namesakes.warnings
        await cancel_and_wait(task)
        await transport.close()
        return warnings

    return ends, run(main())


def test_earlier_duplicate_keeps_running_and_warns(caplog: pytest.LogCaptureFixture) -> None:
    ends, warnings = meets(other_uptime_ms=10)

    expected = f"another process with this node's name is running at {OTHER} (process 7)"
    assert ends == []
    assert warnings == (f"{expected}: stop it, because both processes vote as n1",)
    assert expected in caplog.text


def test_later_duplicate_exits() -> None:
    ends, warnings = meets(other_uptime_ms=60_000)

    assert [f"node n1 is already running at {OTHER} (process 7)" in str(end) for end in ends] == [
        True
    ]
    assert warnings == ()
