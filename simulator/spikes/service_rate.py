"""The CPU time that a simulated node spends on each kind of work.

The costs attach to steps that any admission policy must take, and know nothing about the policy.
`SLOW_NODE` serves a few hundred operations per second, so overloading it is cheap. A small write
costs its leader 2.6 ms, a rejection after decoding a sixth of that, and one before decoding about
1%. Clients, timers, snapshots and the controller's commands cost nothing beyond their messages.
"""

import asyncio
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from math import inf
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from labrpc.sim import network
from labrpc.sim.loop import VirtualLoop
from labrpc.sim.network import SimChannel, _Call
from shardkv.common.types import Row
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Command
from shardkv.protocol.kv import Frame, decode_frame


class Cost(NamedTuple):
    """The CPU time of one step, in seconds."""

    per_item: float
    per_byte: float

    def of(self, items: int, size: int) -> float:
        return items * self.per_item + size * self.per_byte


class Costs(NamedTuple):
    """The cost of each kind of step."""

    receive: Cost
    """Receiving a request, a response or a Raft frame."""
    respond: Cost
    """Building a response. This is what a page of a listing or of a shard transfer costs."""
    decode: Cost
    run: Cost
    """Checking and proposing a write, or preparing a read."""
    apply: Cost
    """Applying a command, on every replica."""
    read: Cost


SLOW_NODE: Final = Costs(
    receive=Cost(30e-6, 3e-9),
    respond=Cost(0.0, 100e-9),
    decode=Cost(400e-6, 40e-9),
    run=Cost(400e-6, 0.0),
    apply=Cost(1700e-6, 250e-9),
    read=Cost(1200e-6, 50e-9),
)


@contextmanager
def finite_service_rate(nodes: Iterable[str], costs: Costs = SLOW_NODE) -> Iterator[None]:
    """Make work take time on these nodes for the duration of the block."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    for node in nodes:
        loop.limit_cpu(node)

    def before(owner: object, name: str, cost: Callable[..., float]) -> AbstractContextManager[Any]:
        original = getattr(owner, name)

        def charged(*arguments: Any, **options: Any) -> Any:
            loop.spend(cost(*arguments))
            return original(*arguments, **options)

        return patch.object(owner, name, charged)

    def after(owner: object, name: str, cost: Callable[..., float]) -> AbstractContextManager[Any]:
        original = getattr(owner, name)

        def charged(*arguments: Any, **options: Any) -> Any:
            result = original(*arguments, **options)
            loop.spend(cost(result, *arguments))
            return result

        return patch.object(owner, name, charged)

    def decode_seconds(frame: Frame, body: bytes, *_: object) -> float:
        return decode.of(len(frame.operations), len(body))

    def apply_seconds(_: object, index: int, command: bytes | Command, rows: object) -> float:
        return apply.of(1, len(command if isinstance(command, bytes) else encode(command)))

    receive, respond, decode, run, apply, read = costs
    patches = [
        # The kernel transmits a frame, so it does not wait for its sender's next iteration.
        patch.object(network, "UNQUEUED_SECONDS_MAX", inf),
        before(SimChannel, "_arrive", lambda _, frame, target: receive.of(1, len(frame))),
        before(_Call, "_arrive", lambda call: receive.of(1, len(call.body))),
        before(_Call, "_deliver", lambda _, outcome: receive.of(1, _size(outcome))),
        before(_Call, "respond", lambda _, outcome: respond.of(1, _size(outcome))),
        before(GroupServer, "handle_frame", lambda _, frame, *__: run.of(len(frame.operations), 0)),
        before(StoreMachine, "apply", apply_seconds),
        after(StoreMachine, "get", lambda row, *_: read.of(1, _size(row))),
    ]
    patches += [
        after(module, "decode_frame", decode_seconds)
        for name, module in list(sys.modules.items())
        if name.startswith("shardkv.") and vars(module).get("decode_frame") is decode_frame
    ]
    with ExitStack() as stack:
        for each in patches:
            stack.enter_context(each)
        yield


def _size(outcome: object) -> int:
    """Return the bytes in a response or a row. An error has none."""
    data = outcome.value if isinstance(outcome, Row) else outcome
    return len(data) if isinstance(data, bytes) else 0
