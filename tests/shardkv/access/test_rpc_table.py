"""Tests that pin the name and access policy of every internal RPC against accidental changes."""

import asyncio
from pathlib import Path

import pytest

from labrpc.errors import Refused
from labrpc.grpc.server.authorization import PeerInfo
from shardctrler.protocol import CHANGE
from shardkv.access.rpc_table import (
    AUDITED,
    DEFERRED_AT_STARTUP,
    METHODS,
    NODES_ONLY,
    RPCS,
    Startup,
)
from shardkv.datadir import node_directory
from shardkv.node.auth.rpc_authorizer import RestrictedCalls
from shardkv.process.node import Node
from shardkv.protocol.events import SHARE_EVENTS
from shardkv.protocol.monitoring import REPORT
from shardkv.settings import sources
from tests.support.ports import free_base_port
from tests.support.users import WATCHER

RECORDED = """\
access.callers       OPERATE  ANSWERED
access.table         OPERATE  ANSWERED
access.usage         OPERATE  ANSWERED
access.version       USER     ANSWERED
access.who           OPEN     ANSWERED
admin.beat3          OPERATE  DEFERRED
admin.change_members OPERATE  DEFERRED      audited
admin.check_drain_move OPERATE DEFERRED
admin.check_peers    USER     DEFERRED
admin.clock          USER     DEFERRED
admin.compact        OPERATE  DEFERRED      audited
admin.create_group   OPERATE  DEFERRED      audited
admin.create_replica OPERATE  DEFERRED      audited
admin.debt           OPERATE  DEFERRED
admin.health         USER     DEFERRED
admin.move_budget    OPERATE  DEFERRED      audited
admin.probe          USER     DEFERRED
admin.progress       USER     DEFERRED
admin.self_check     USER     ANSWERED
admin.share_events   OPERATE  UNREGISTERED
admin.speaks         USER     DEFERRED
admin.status         USER     ANSWERED
admin.transfer       OPERATE  DEFERRED      audited
admin.troubles       OPERATE  ANSWERED
backup.close         BACKUP   DEFERRED
backup.done          BACKUP   DEFERRED      audited
backup.hold          BACKUP   DEFERRED
backup.log           BACKUP   DEFERRED
backup.next          BACKUP   DEFERRED
backup.open          BACKUP   DEFERRED      audited
backup.pin           BACKUP   DEFERRED      audited
backup.point         BACKUP   DEFERRED
backup.point_done    BACKUP   DEFERRED      audited
backup.release       BACKUP   DEFERRED
backup.retain        BACKUP   DEFERRED
backup.settings      BACKUP   ANSWERED
backup.still         BACKUP   DEFERRED
ctrl.access          OPERATE  DEFERRED
ctrl.change          OPERATE  DEFERRED      audited
ctrl.news            USER     DEFERRED
ctrl.query           USER     DEFERRED
ctrl.watch           USER     DEFERRED
keep.2               KEYS     DEFERRED
keep.about           USER     DEFERRED
kv                   KEYS     DEFERRED
kv.8                 KEYS     DEFERRED
list.page            KEYS     DEFERRED
news                 KEYS     DEFERRED
peer.ping            OPERATE  DEFERRED
queue                KEYS     DEFERRED
read                 KEYS     DEFERRED
recover.left         OPERATE  UNREGISTERED
recover.rebirth      OPERATE  UNREGISTERED  audited
recover.retire       OPERATE  UNREGISTERED  audited
recover.stands       OPERATE  UNREGISTERED
replicas.wait        USER     DEFERRED
session.owner        OPERATE  DEFERRED
shard.pull           OPERATE  DEFERRED      nodes-only
shard.settled        OPERATE  DEFERRED      nodes-only
usage.hot            KEYS     DEFERRED
usage.scan           KEYS     DEFERRED
verify.ask           OPERATE  DEFERRED
verify.begin         OPERATE  DEFERRED
verify.condemn       OPERATE  DEFERRED      audited
verify.mark          OPERATE  DEFERRED
view                 USER     DEFERRED
view.page            USER     DEFERRED
"""


def test_every_rpc_has_its_recorded_policy() -> None:
    rows = [
        [name, METHODS[name].name, RPCS[name].startup.name]
        + ["nodes-only"] * (name in NODES_ONLY)
        + ["audited"] * (name in AUDITED)
        for name in sorted(RPCS)
    ]

    assert rows == [line.split() for line in RECORDED.splitlines()]


def test_the_audit_log_can_decode_every_audited_request() -> None:
    assert {name for name, rpc in RPCS.items() if rpc.request is not None} == AUDITED - {CHANGE}


def test_a_user_may_read_the_event_log_but_not_write_to_it() -> None:
    async def handler(_: bytes) -> bytes:
        return b""

    calls = RestrictedCalls(WATCHER, 2, lambda: None, lambda _: None)

    assert calls.authorize_call(REPORT, b"", handler) is handler
    with pytest.raises(Refused) as refusal:
        calls.authorize_call(SHARE_EVENTS, b"", handler)
    assert refusal.value.code == "PERMISSION_DENIED"


def test_a_starting_node_responds_as_the_table_says(tmp_path: Path) -> None:
    port, directory = free_base_port(1), tmp_path / "n1"
    flags = {"node": "n1", "client": f"127.0.0.1:{port}", "peer": f"127.0.0.1:{port + 1}"}
    flags |= {"http": f"127.0.0.1:{port + 2}", "ballast_bytes": "65536", "free_percent_min": "0"}
    node_directory.create(directory, cluster=bytes(16), settings=flags)

    async def registered() -> set[str]:
        settings = sources.load(flags=flags, environment={})
        node = Node(directory, settings, node_directory.identity(directory), pytest.fail)
        try:
            await node._open_ports()
            wire = node._client_transport.server.wire
            for name in DEFERRED_AT_STARTUP:
                with pytest.raises(Refused) as refusal:
                    await wire.call_handlers[name](b"")
                assert refusal.value.code == "UNAVAILABLE"
            return {
                *wire.call_handlers,
                *wire._authorizer.peer_handlers(PeerInfo("", "", 2, b"", (), ""), ()),
            }
        finally:
            await node.stop(hand_over=False)

    expected = {name for name, rpc in RPCS.items() if rpc.startup is not Startup.UNREGISTERED}
    assert asyncio.run(registered()) == expected
