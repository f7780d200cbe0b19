"""Tests that pin the name and access policy of every internal RPC against accidental changes."""

import asyncio
from pathlib import Path

import pytest

from labrpc.errors import Refused
from labrpc.grpc.server.authorization import PeerInfo
from shardkv.access.rpc_table import (
    AUDITED,
    DEFERRED_AT_STARTUP,
    METHODS,
    NODES_ONLY,
    RPCS,
)
from shardkv.datadir import node_directory
from shardkv.node.auth.rpc_authorizer import RestrictedCalls
from shardkv.process.node import Node
from shardkv.protocol.monitoring import REPORT, SHARE_EVENTS
from shardkv.settings import sources
from shardkv.upgrade.previous_release.aliases import ALIASES, with_aliases
from tests.support.ports import free_base_port
from tests.support.users import WATCHER

RECORDED = """\
access.callers         OPERATE  early
access.table           OPERATE  early
access.version         USER     early
access.who             OPEN     early
admin.beat3            OPERATE
admin.change_members   OPERATE  audited
admin.check_drain_move OPERATE
admin.check_peers      USER
admin.clock            USER
admin.compact          OPERATE  audited
admin.create_group     OPERATE  audited
admin.create_replica   OPERATE  audited
admin.debt             OPERATE
admin.health           USER
admin.move_budget      OPERATE  audited
admin.probe            USER
admin.progress         USER
admin.self_check       USER     early
admin.share_events     OPERATE
admin.speaks           USER
admin.status           USER     early
admin.transfer         OPERATE  audited
admin.troubles         OPERATE  early
backup.close           BACKUP
backup.done            BACKUP   audited
backup.hold            BACKUP
backup.load            BACKUP
backup.log             BACKUP
backup.next            BACKUP
backup.open            BACKUP   audited
backup.point           BACKUP   audited
backup.release         BACKUP
backup.retain          BACKUP
backup.settings        BACKUP   early
ctrl.access            OPERATE
ctrl.change            OPERATE  audited
ctrl.news              USER
ctrl.query             USER
keep.2                 KEYS
keep.about             USER
kv                     KEYS
kv.8                   KEYS
list.page              KEYS
news                   KEYS
peer.ping              OPERATE
queue                  KEYS
read                   KEYS
recover.left           OPERATE
recover.rebirth        OPERATE  audited
recover.retire         OPERATE  audited
recover.stands         OPERATE
replicas.wait          USER
session.owner          OPERATE
shard.pull             OPERATE  nodes-only
shard.settled          OPERATE  nodes-only
usage.hot              KEYS
usage.scan             KEYS
verify.condemn         OPERATE  audited
verify.digest          OPERATE
verify.mark            OPERATE
view                   USER
"""


def test_every_rpc_has_its_recorded_policy() -> None:
    rows = [
        [name, METHODS[name].name]
        + ["early"] * RPCS[name].early
        + ["nodes-only"] * (name in NODES_ONLY)
        + ["audited"] * (name in AUDITED)
        for name in sorted(RPCS)
    ]

    assert rows == [line.split() for line in RECORDED.splitlines()]


@pytest.mark.parametrize("old_name", ALIASES)
def test_a_name_of_the_previous_release_has_the_rule_of_its_method(old_name: str) -> None:
    async def handler(_: bytes) -> bytes:
        return b""

    def refusal(method: str) -> str:
        calls = RestrictedCalls(WATCHER, 2, lambda: None, lambda _: None)
        try:
            calls.authorize_call(method, b"", handler)
        except Refused as refused:
            return str(refused)
        return ""

    assert ALIASES[old_name] in RPCS and old_name not in RPCS
    assert refusal(old_name) == refusal(ALIASES[old_name])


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
            for name in with_aliases(DEFERRED_AT_STARTUP):
                with pytest.raises(Refused) as refusal:
                    await wire.call_handlers[name](b"")
                assert refusal.value.code == "UNAVAILABLE"
            return {
                *wire.call_handlers,
                *wire._authorizer.peer_handlers(PeerInfo("", "", 2, b"", (), ""), ()),
            }
        finally:
            await node.stop(hand_over=False)

    assert asyncio.run(registered()) == {*RPCS, *with_aliases(DEFERRED_AT_STARTUP)}
