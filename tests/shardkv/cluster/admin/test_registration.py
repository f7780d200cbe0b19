"""Tests for waiting until a starting node has registered, in virtual time."""

import asyncio

import pytest

from labrpc.sim.loop import run
from shardkv.cluster.admin.operator import UnknownNode
from shardkv.cluster.admin.registration import wait_until_known


def wait(registers_at, lines):
    async def main():
        clock = asyncio.get_running_loop().time
        began = clock()

        async def known():
            return ["n1", "n4"] if clock() - began >= registers_at else ["n1"]

        await wait_until_known(known, ["n1", "n4"], seconds=10, progress=lines.append)
        return clock() - began

    return run(main())


def test_registered_nodes_cause_no_wait():
    lines = []

    assert (wait(0, lines), lines) == (0, [])


def test_starting_node_is_awaited_and_named_once():
    lines = []

    assert 9 <= wait(9, lines) < 10
    assert lines == ["waiting: unknown node 'n4'; registered nodes: n1; it may still be starting"]


def test_node_that_never_registers_is_unknown_at_the_deadline():
    with pytest.raises(UnknownNode, match="unknown node 'n4'; registered nodes: n1"):
        wait(11, [])
