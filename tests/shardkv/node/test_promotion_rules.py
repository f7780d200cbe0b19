"""Tests for the settings and memberships of an embedded store that runs as a node."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import shardkv
from raft.core.codec import encode_membership
from raft.disk.log_store import LogStore
from raft.types import Entry, EntryKind, Member
from shardctrler.types import CONTROLLER
from shardkv.datadir import node_directory
from shardkv.datadir.offline import last_membership
from shardkv.node import promotion
from shardkv.process.run import load_settings
from shardkv.settings.table import ConfigError, NodeConfig


@pytest.fixture
def store(tmp_path: Path) -> Path:
    with shardkv.open(tmp_path / "store", shards=1) as kv:
        kv.put("key", "value")
    return tmp_path / "store"


def start(store: Path, **flags: str) -> NodeConfig:
    """Load and save the settings as a starting node does, without opening any port."""
    settings = load_settings(store, flags, None)
    if promotion.manages_settings(store):
        promotion.save_settings(store, settings)
    node_directory.count_restart(store)
    return settings.config


def ports(config: NodeConfig) -> list[str]:
    return [address.rpartition(":")[2] for address in (config.client, config.peer, config.http)]


def with_log_store(store: Path, work: Callable[[LogStore], Awaitable[None]]) -> None:
    async def run() -> None:
        databases = await node_directory.open_databases(store, node_directory.identity(store))
        try:
            await work(databases.log_store)
        finally:
            await databases.close()

    asyncio.run(run())


def test_ports_follow_the_client_port_unless_they_were_chosen(store: Path) -> None:
    assert ports(start(store, client="127.0.0.1:8000")) == ["8000", "8001", "8002"]
    assert ports(start(store, http="off")) == ["8000", "8001", "off"]
    assert ports(start(store, client="127.0.0.1:9000")) == ["9000", "9001", "off"]
    assert ports(start(store)) == ["9000", "9001", "off"]


def test_a_node_that_an_earlier_version_has_started_keeps_its_ports(store: Path) -> None:
    node_directory.count_restart(store)
    before = (store / "node.yaml").read_text()

    assert ports(start(store, client="127.0.0.1:8000")) == ["8000", "7401", "7402"]
    assert (store / "node.yaml").read_text() == before


def test_the_operators_lines_and_the_file_mode_are_kept(store: Path) -> None:
    file = store / "node.yaml"
    edited = file.read_text() + "peer: 127.0.0.1:5000  # the firewall allows this port"
    file.write_text(edited)
    file.chmod(0o600)

    start(store, client="127.0.0.1:8000", peer="127.0.0.1:6000")

    assert ports(start(store)) == ["8000", "5000", "8002"]
    assert file.read_text().startswith(edited)
    assert file.stat().st_mode & 0o777 == 0o600


def test_a_file_that_cannot_be_extended_is_left_unchanged(store: Path) -> None:
    (store / "node.yaml").write_text("{node: embedded}")

    with pytest.raises(ConfigError, match="cannot add client, peer, http"):
        start(store)
    assert (store / "node.yaml").read_text() == "{node: embedded}"


def test_tls_paths_are_saved_as_absolute_paths(store: Path) -> None:
    start(store, client="db.example:8000", tls_ca="ca #1.crt", tls_cert="a.crt", tls_key="a.key")

    assert start(store).tls_ca == Path("ca #1.crt").absolute()


def test_a_private_key_is_not_saved_and_the_store_opens_without_it(store: Path) -> None:
    key = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"
    start(store, client="db.example:8000", tls_ca="ca.crt", tls_cert="a.crt", tls_key=key)

    assert "tls" not in (store / "node.yaml").read_text()
    with shardkv.open(store) as kv:
        assert kv.get("key") == b"value"


def test_the_groups_record_the_peer_address(store: Path) -> None:
    async def check(logs: LogStore) -> None:
        voters = [last_membership(logs, record.gid).voters for record in logs.replicas()]
        assert [voter.address for (voter,) in voters] == ["db.example:8001"] * 2

    with_log_store(store, lambda logs: promotion.record_peer_address(logs, "db.example:8001"))
    with shardkv.open(store) as kv:
        assert kv.get("key") == b"value"
    with_log_store(store, check)


def test_open_names_the_nodes_of_the_cluster(store: Path) -> None:
    (store / "nodes").write_text("embedded a:7400 a:7401\nn2 b:7400 b:7401\n")

    with pytest.raises(shardkv.DataUnusable, match="SHARDKV_ENDPOINTS=a:7400,b:7400"):
        shardkv.open(store)


def test_open_refuses_a_store_whose_group_has_moved_away(store: Path) -> None:
    start(store)
    with_log_store(store, lambda logs: logs.drop_replica(promotion.GROUP))

    with pytest.raises(shardkv.DataUnusable, match="belongs to a cluster"):
        shardkv.open(store)


@pytest.mark.parametrize("gid", [CONTROLLER, promotion.GROUP])
def test_open_refuses_a_store_whose_log_names_another_member(store: Path, gid: int) -> None:
    async def add_learner(logs: LogStore) -> None:
        learner = Member(2, "n2", "b:7401")
        grown = last_membership(logs, gid)._replace(learners=(learner,), next_id=3)
        last = logs.last(gid)
        entry = Entry(last.index + 1, last.term, EntryKind.MEMBERSHIP, encode_membership(grown))
        await logs.save(gid, logs.hard_state(gid), (entry,))

    start(store)
    with_log_store(store, add_learner)

    with pytest.raises(shardkv.DataUnusable, match=r"belongs to a cluster.* embedded, n2"):
        shardkv.open(store).close()
