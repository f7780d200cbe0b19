"""Tests that versions rise across any sequence of recoveries, abandonments and restores."""

import asyncio
import json
from pathlib import Path
from random import Random

import pytest

from raft.disk.data_store import ReplicaData
from raft.disk.records import NodeIdentity
from shardctrler.codec import decode_config, encode_config
from shardctrler.commands import Abandon, Code, Recover
from shardctrler.machine import rewrite_restored_rows
from shardctrler.types import GroupInfo, GroupMember
from shardkv.cluster.backup import ancestry
from shardkv.cluster.backup.restore import CONFIGS_SKIPPED, reserve_config, rewrite_group
from shardkv.datadir import node_directory
from shardkv.group.statemachine.rows import CONFIG_KEY, decode_config_row
from shardkv.protocol.commands import AbandonTransfer
from simulator.node import CLUSTER
from tests.support.controller_machine import NSHARDS, Controller
from tests.support.memory_rows import MemoryRows
from tests.support.simulated_cli import simulated_cli
from tests.support.stores import Group, configure, put

MEMBER = GroupMember("n1", "n1")
ROOT = "ab" * 16


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


class Cluster:
    """The state machines of a controller and one group, without Raft."""

    def __init__(self, rng: Random) -> None:
        self.rng, self.id = rng, ROOT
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
        self.backups.append((self.id, self.group.gid, self.group.machine.config_number, rows))

    def restore(self) -> None:
        parent, gid, known, saved = self.rng.choice(self.backups)
        index, self.group = self.group.index, Group(gid, NSHARDS)
        self.id, self.group.index = self.rng.randbytes(16).hex(), index + 1000
        self.controller.rows = MemoryRows()
        for one, rows in zip((self.controller, self.group), saved, strict=True):
            one.rows.write(rows)
        root = ancestry.append(self.controller.rows, ancestry.Ancestor(parent, ""))
        groups = {gid: GroupInfo(self.rng.randbytes(16), (MEMBER,))}
        number = reserve_config(root, known, pytest.fail)
        config = rewrite_restored_rows(self.controller.rows, groups, {}, number)
        rewrite_group(self.group.rows, config)
        for one in (self.controller, self.group):
            one.machine.reload(one.rows)


@pytest.mark.slow
@pytest.mark.smoke("0", "14", "29")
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


def test_a_recovery_in_the_last_skipped_configuration_is_covered() -> None:
    cluster = Cluster(Random(0))
    cluster.back_up()
    for _ in range(CONFIGS_SKIPPED):
        cluster.recover()
    before = cluster.write()

    cluster.restore()

    assert min(cluster.write()) > max(before)


def test_unrelated_clusters_and_stray_files_do_not_count(tmp_path: Path) -> None:
    reserve_config("cd" * 16, 500, pytest.fail)
    (tmp_path / "shardkv" / f"{ROOT}.restore-900.new").touch()

    assert reserve_config(ROOT, 1, pytest.fail) == 1 + CONFIGS_SKIPPED


def test_a_restore_that_cannot_be_recorded_proceeds_with_a_warning(tmp_path: Path) -> None:
    (tmp_path / "shardkv").touch()
    lines: list[str] = []

    assert reserve_config(ROOT, 1, lines.append) == 1 + CONFIGS_SKIPPED
    assert "--above-version" in lines[0]


def test_a_restore_warns_before_versions_outgrow_javascript() -> None:
    lines: list[str] = []

    assert reserve_config(ROOT, 8191 - CONFIGS_SKIPPED, pytest.fail) == 8191
    reserve_config(ROOT, 1, lines.append)

    assert "2^53" in lines[0] and f"{ROOT}.restore-*" in lines[0]


@pytest.mark.slow
def test_the_command_starts_above_a_given_version_and_remembers_it(
    tmp_path: Path, monkeypatch, capsys
) -> None:
    async def stored(data: str, cluster: str) -> tuple[int, list[str]]:
        identity = NodeIdentity(bytes.fromhex(cluster), "a")
        databases = await node_directory.open_databases(Path(data, "a"), identity)
        try:
            controller, group = (ReplicaData(databases.data_disk, gid) for gid in (0, 1))
            number = decode_config(decode_config_row(group.get(CONFIG_KEY))).number
            return number, [one.cluster for one in ancestry.decode(controller.get(ancestry.KEY))]
        finally:
            await databases.close()

    monkeypatch.chdir(tmp_path)
    with simulated_cli(capsys) as cli:
        cli.run("backup full")
        for number, flags in ((600, f"--above-version {500 * 2**40 + 7}"), (700, "")):
            new = json.loads(cli.run(f"restore full --data {number} --names a --json {flags}").out)
            assert asyncio.run(stored(str(number), new["cluster"])) == (number, [CLUSTER.hex()])
