"""Tests that versions rise across any sequence of recoveries, abandonments and restores."""

import asyncio
import json
from pathlib import Path
from random import Random

import pytest

from raft.disk.data_store import ReplicaData
from raft.disk.records import NodeIdentity
from shardctrler.codec import encode_config
from shardctrler.commands import Abandon, Code, Recover
from shardctrler.machine import rewrite_restored_rows
from shardctrler.types import GroupInfo, GroupMember
from shardkv.cluster.backup import ancestry
from shardkv.cluster.backup.restore import CONFIGS_SKIPPED, rewrite_group
from shardkv.common.types import DONE
from shardkv.datadir import node_directory
from shardkv.group.statemachine.epochs import CLOCK_MICROSECONDS_MIN, CONFIG_SPAN
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.commands import AbandonTransfer, RaiseFeatureLevel, RaiseVersions
from simulator.node import CLUSTER
from tests.support.controller_machine import NSHARDS, Controller
from tests.support.memory_rows import MemoryRows
from tests.support.simulated_cli import simulated_cli
from tests.support.stores import Group, configure, put

MEMBER = GroupMember("n1", "n1")


class Cluster:
    """The state machines of a controller and one group, without Raft."""

    def __init__(self, rng: Random) -> None:
        self.rng, self.clock = rng, CLOCK_MICROSECONDS_MIN
        self.controller, self.group = Controller(), Group(1, NSHARDS)
        self.controller.join(1)
        self.backups: list[tuple] = []
        self.catch_up()

    def catch_up(self) -> None:
        machine = self.controller.machine
        for number in range(self.group.machine.config_number, machine.view.config.number):
            assert self.group.apply(configure(machine.config(number + 1))).code.name == "OK"

    def change(self, kind: type, *arguments: object) -> None:
        uuid = self.controller.machine.view.directory.groups[self.group.gid].uuid
        assert self.controller.ask(kind(self.group.gid, uuid, *arguments)).code is Code.OK

    def write(self) -> list[int]:
        """Return the versions of a conditional and an unconditional write."""
        self.clock += 1_000_000
        raised = self.group.entry(RaiseFeatureLevel(NEWEST_FORMAT), RaiseVersions(0, self.clock))
        assert raised == [DONE, DONE]
        session, version = self.group.open(), self.group.get(b"lock").version
        writes = put(session, 1, b"lock", b"", if_version=version), put(session, 2, b"lock", b"")
        return [answer.details[0] for answer in self.group.entry(*writes)]

    def recover(self) -> None:
        self.change(Recover, self.rng.randbytes(16), MEMBER)
        self.catch_up()

    def abandon(self) -> None:
        """Lose the group before a new one has received any of its shards."""
        new, machine = Group(self.group.gid + 1, NSHARDS), self.controller.machine
        joined = self.controller.join(new.gid).details[0]
        self.change(Abandon, (), machine.config().shards_of(new.gid))
        new.entry(*[configure(machine.config(number + 1)) for number in range(joined)])
        new.apply(AbandonTransfer(encode_config(machine.config()), arriving=True))
        self.group = new
        self.catch_up()

    def back_up(self) -> None:
        rows = [list(one.rows.range(b"", b"\xff")) for one in (self.controller, self.group)]
        self.backups.append((self.group.gid, self.group.machine.config_number, rows))

    def restore(self) -> None:
        gid, known, saved = self.rng.choice(self.backups)
        index, self.group = self.group.index, Group(gid, NSHARDS)
        self.group.index = index + 1000
        self.controller.rows = MemoryRows()
        for one, rows in zip((self.controller, self.group), saved, strict=True):
            one.rows.write(rows)
        groups = {gid: GroupInfo(self.rng.randbytes(16), (MEMBER,))}
        number = known + CONFIGS_SKIPPED
        config = rewrite_restored_rows(self.controller.rows, groups, {}, number)
        rewrite_group(self.group.rows, config)
        for one in (self.controller, self.group):
            one.machine.reload(one.rows)


@pytest.mark.long_except("0", "14", "29")
@pytest.mark.parametrize("seed", range(30))
def test_versions_rise_in_any_order_of_events(seed: int) -> None:
    cluster = Cluster(Random(seed))
    versions = cluster.write()
    cluster.back_up()
    events = cluster.rng.sample(
        ["recover", "abandon", "back_up", "restore"], 12, counts=[3, 2, 3, 4]
    )

    for event in events:
        getattr(cluster, event)()
        versions += cluster.write()

    assert versions == sorted(set(versions)), events
    assert versions[-1] < 2**53


def test_versions_rise_in_epochs_that_start_beyond_the_clock() -> None:
    """Seventeen restores by 0.9.0 took a cluster that far."""
    cluster = Cluster(Random(0))
    for _ in range(17):
        cluster.backups.clear()
        cluster.back_up()
        cluster.restore()
    versions = cluster.write()
    assert versions[0] > cluster.clock + 50 * CONFIG_SPAN

    for event in (cluster.restore, cluster.restore, cluster.recover):
        event()
        versions += cluster.write()

    assert versions == sorted(set(versions))


def test_a_restore_records_its_parent_and_writes_nothing_elsewhere(
    tmp_path: Path, monkeypatch, capsys
) -> None:
    async def ancestors(cluster: str) -> list[str]:
        identity = NodeIdentity(bytes.fromhex(cluster), "a")
        databases = await node_directory.open_databases(Path("new", "a"), identity)
        try:
            row = ReplicaData(databases.data_disk, 0).get(ancestry.KEY)
            return [one.cluster for one in ancestry.decode(row)]
        finally:
            await databases.close()

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with simulated_cli(capsys) as cli:
        cli.run("backup full")
        new = json.loads(cli.run("restore full --data new --names a --json").out)

    assert asyncio.run(ancestors(new["cluster"])) == [CLUSTER.hex()]
    assert not (tmp_path / "config").exists()
