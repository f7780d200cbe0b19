"""Tests that admin replies may have unknown trailing fields, and requests may not."""

from typing import Any

import msgpack
import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol import admin, heartbeats, monitoring
from simulator.cluster import SimCluster

LOAD = [7, 1, 2, 3, [4], [5], 6, 8, 9]
"""The fields of `NodeLoad` that have no default."""
CHANGE = [1, b"uuid", [["n2", "h:2"]], [3], 1]
"""All fields of `ChangeMembers`. The last two have defaults."""


def packed(fields: list[Any]) -> bytes:
    data: bytes = msgpack.packb([admin.FORMAT, fields])
    return data


def test_unknown_trailing_fields_of_a_reply_are_ignored_at_every_depth() -> None:
    reply = packed([500, 20, "machine", [[1, 300, "new"], [2, 200]], -1.5, {"new": None}])

    assert admin.decode_reply(heartbeats.Utilization, reply) == heartbeats.Utilization(
        500,
        20,
        "machine",
        (heartbeats.GroupUtilization(1, 300), heartbeats.GroupUtilization(2, 200)),
    )


def test_missing_trailing_fields_of_a_reply_take_their_defaults() -> None:
    assert admin.decode_reply(admin.NodeLoad, packed([*LOAD, 10])) == admin.NodeLoad(
        7, 1, 2, 3, (4,), (5,), 6, 8, 9, read_us=10, write_us=0, sync_buckets=()
    )


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (LOAD[:-1], "NodeLoad must have at least 9 fields"),
        ([*LOAD, "ten"], "NodeLoad.read_us must be an integer"),
        ([-1, *LOAD[1:], 0, 0, [], "new"], "NodeLoad.boot must be an integer"),
        ([0] * (admin.ITEMS_MAX + 1), "NodeLoad must have at most"),
    ],
    ids=["required field", "type", "range", "length"],
)
def test_the_known_fields_of_a_reply_are_validated(fields: list[Any], message: str) -> None:
    with pytest.raises(admin.BadAdmin, match=message):
        admin.decode_reply(admin.NodeLoad, packed(fields))


def test_a_plain_tuple_in_a_reply_has_a_fixed_length() -> None:
    with pytest.raises(admin.BadAdmin, match="must have at most 2 fields"):
        admin.decode_reply(monitoring.NodeReport, packed([1, [[1, 2, 3]]]))


def test_a_request_must_not_have_unknown_fields() -> None:
    async def change(_: admin.ChangeMembers) -> admin.Ack:
        return admin.Ack()

    async def main() -> None:
        handler = admin.rpc_handler(admin.ChangeMembers, change)
        assert await handler(packed(CHANGE)) == admin.encode(admin.Ack())
        with pytest.raises(Refused, match="ChangeMembers must have at most 5 fields"):
            await handler(packed([*CHANGE, 0]))

    run(main(), seed=1)


def test_a_caller_accepts_the_reply_of_a_newer_node() -> None:
    async def newer(_: bytes) -> bytes:
        return packed([1, 2, 3, 4, "new"])

    async def main() -> admin.NodeStorage:
        cluster = SimCluster(RngStreams("replies"), nodes=2, groups=1, replicas=1)
        await cluster.start()
        caller, callee = cluster.nodes["n1"].transport, cluster.nodes["n2"].transport
        assert caller is not None and callee is not None
        callee.serve("storage", newer)
        return await call_node(caller, "n2", "storage", admin.NodeStorage, seconds=1)

    assert run(main(), seed=1) == admin.NodeStorage(1, 2, 3, 4)


def test_a_part_that_is_missing_or_nil_is_unknown() -> None:
    report = monitoring.NodeReport(space=monitoring.NodeDisk(1, 2))

    assert admin.decode_reply(monitoring.NodeReport, admin.encode(report)) == report
    assert admin.decode_reply(monitoring.NodeReport, admin.encode(report[:7])).space is None


def test_a_heartbeat_has_the_layout_of_the_previous_release() -> None:
    work, volume = heartbeats.Utilization(5, 1, "m", ()), heartbeats.Volume("v", 1, 2, 3)
    beat = heartbeats.Heartbeat("n1", 7, 2, 0, 1, ((1, 4),), (), work, 1, "eu", volume, (), (9,))
    wire = packed([[["n1", 7, 2, 0, 1, [[1, 4]], []], work, 1, "eu", 0], volume, [], [9]])

    assert admin.encode(beat.pack()) == wire
    assert admin.decode_reply(heartbeats.PackedHeartbeat, wire).unpack() == beat
