"""The two stored encodings of the settings, and the invariants of `old_settings.py`."""

import json
import subprocess
import sys
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest

from raft.types import NodeId
from shardctrler.assignment import move_shards_command
from shardctrler.codec import (
    BadConfig,
    decode_settings,
    decode_view,
    encode_group,
    pack_fields,
)
from shardctrler.commands import (
    Change,
    Code,
    ForgetNode,
    Join,
    OpenSession,
    RegisterNode,
    Request,
    RestoreConfig,
    UpdateSettings,
    encode_command,
)
from shardctrler.machine import _META, SETTINGS_KEY, rewrite_restored_rows
from shardctrler.old_settings import (
    decode_reply_view,
    encode_reply_view,
    from_records,
    restore_command,
    to_records,
)
from shardctrler.setting_types import (
    NO_SETTINGS,
    ClusterSettings,
    NodeRecord,
    NodeState,
    ReplicationFactors,
)
from shardctrler.settings import (
    last_backup_time,
    last_point_time,
    record_backup_command,
    set_auto_grow_command,
    set_replication_factors_command,
    set_states_command,
    settings_command,
    state_of,
)
from shardctrler.types import RETIRED, Directory, GroupRecord, NodeAddresses, View, first_config
from shardkv.protocol.fields import GID_MAX
from tests.support.controller_machine import NSHARDS, Controller
from tests.support.controllers import group
from tests.support.versions import RELEASES, version_of

EMPTY = View(first_config(4), Directory(7, {}, {NodeId("n1"): NodeAddresses("n1:1", "n1:2")}))
AT_LEVEL_1 = View(EMPTY.config, replace(EMPTY.directory, settings=ClusterSettings(feature_level=1)))


def restoring(settings: ClusterSettings) -> RestoreConfig:
    return restore_command(View(EMPTY.config, replace(EMPTY.directory, settings=settings)))


def commands() -> dict[str, Change | None]:
    return {
        "factors": set_replication_factors_command(
            EMPTY, ReplicationFactors(5, {0: 3, 2**31 - 1: 7})
        ),
        "recovery": restoring(ClusterSettings(recoveries=2)),
        "grow": set_auto_grow_command(EMPTY, True),
        "do not grow": set_auto_grow_command(EMPTY, False),
        "first level": settings_command(EMPTY, ClusterSettings(feature_level=6)),
        "level": settings_command(AT_LEVEL_1, ClusterSettings(feature_level=6)),
        "backup": record_backup_command(EMPTY, 1000),
        "point": settings_command(EMPTY, ClusterSettings(last_backup=1000, last_point=1000)),
        "filling": restoring(ClusterSettings(filling={9: True})),
        "cordon": set_states_command(EMPTY, {"n1": NodeState.CORDONED}, migrated=True),
    }


# The records by ID, and the start of the SHA-256 of the whole command. Released versions wrote
# these, so do not update them.
STORED: dict[str, tuple[dict[int, str], str]] = {
    "factors": (
        {
            2**32: "9401c410000000000000000000000000000000000590",
            2**32 + 1: "9401c410000000000000000000000000000000000390",
            2**32 + 2147483648: "9401c410000000000000000000000000000000000790",
        },
        "206e3ea390a13628",
    ),
    "recovery": ({2**34: "9401c410000000000000000000000000000000000290"}, "59681e57a214a8fe"),
    "grow": ({2**34 + 1: "9401c410000000000000000000000000000000000190"}, "599a8616dc281d60"),
    "do not grow": (
        {2**34 + 1: "9401c410000000000000000000000000000000000290"},
        "c9b6307325f12bb0",
    ),
    "first level": (
        {2**34 + 64: "9401c410000000000000000000000000000000000190"},
        "110328e098a715e4",
    ),
    "level": ({2**34 + 64: "9401c410000000000000000000000000000000000690"}, "95a32e5c5ed4d862"),
    "backup": (
        {2**34 + 128: "9401c41000000000000000000000000000000000cd03e890"},
        "18e21abf0132dea3",
    ),
    "point": (
        {
            2**34 + 128: "9401c41000000000000000000000000000000000cd03e890",
            2**34 + 129: "9401c41000000000000000000000000000000000cd03e890",
        },
        "ba4ca4d6f94fd48c",
    ),
    "filling": ({2**36 + 9: "9401c410000000000000000000000000000000000190"}, "9392b7add7278a6e"),
    "cordon": (
        {
            2**62: "9401c410000000000000000000000000000000000190",
            2**62 + 465762727005942376: "9401c410000000000000000000000000000000000990",
        },
        "4be3da1afd0bea02",
    ),
}


@pytest.mark.parametrize("name", STORED)
def test_metadata_is_stored_as_released_versions_store_it(name: str) -> None:
    command = commands()[name]
    assert command is not None
    rows = {gid: encode_group(one).hex() for gid, one in command.view.directory.groups.items()}
    logged = encode_command(Request(1, 1, 1, command))

    assert (rows, sha256(logged).hexdigest()[:16]) == STORED[name]


EVERYTHING = ClusterSettings(
    feature_level=8,
    default_factor=5,
    group_factors={0: 3, 2: 0, GID_MAX: 7},
    auto_grow=False,
    filling={1: False, GID_MAX: True},
    node_states={"a": NodeRecord(NodeState.DRAINED, 2), "b": NodeRecord(NodeState.CORDONED, 1)},
    states_migrated=True,
    last_backup=1_800_000_001,
    last_point=1_800_000_000,
    recoveries=2,
)
CONVERTED = EVERYTHING._replace(feature_level=9)


def register(node: str) -> RegisterNode:
    return RegisterNode(NodeId(node), NodeAddresses(f"{node}:1", f"{node}:2"))


def update(controller: Controller, changes: ClusterSettings) -> None:
    """Change settings as a client does, which reads them from a reply."""
    while command := settings_command(reply_of(controller), changes):
        assert controller.ask(command).code is Code.OK


def reply_of(controller: Controller) -> View:
    return decode_reply_view(encode_reply_view(controller.machine.view))


def with_everything(level: int) -> Controller:
    controller = Controller()
    controller.join(1, 2)
    for node in "ab":
        controller.ask(register(node))
    update(controller, EVERYTHING)
    update(controller, ClusterSettings(feature_level=level))
    return controller


def settings_of(controller: Controller) -> ClusterSettings:
    """Return the settings, which a client and a replica that loads a snapshot must see too."""
    assert controller.restarted().view == reply_of(controller) == controller.machine.view
    return controller.machine.view.directory.settings


def group_rows(controller: Controller) -> int:
    return sum(key[:1] == b"g" for key in controller.rows.map)


def test_the_sample_has_every_setting() -> None:
    assert all(one not in (None, {}) for one in EVERYTHING)


def test_raising_the_level_converts_every_setting_in_one_command() -> None:
    controller = with_everything(8)
    assert settings_of(controller) == EVERYTHING
    assert SETTINGS_KEY not in controller.rows.map and group_rows(controller) > 2

    command = settings_command(reply_of(controller), ClusterSettings(feature_level=9))
    controller.ask(command)

    assert isinstance(command, UpdateSettings)
    assert settings_of(controller) == CONVERTED
    assert SETTINGS_KEY in controller.rows.map and group_rows(controller) == 2


@pytest.mark.parametrize(("level", "state_format"), [(8, 1), (9, 2)])
def test_only_a_converted_state_has_the_format_that_older_releases_refuse(
    level: int, state_format: int
) -> None:
    assert with_everything(level).rows.map[_META][0] == state_format


def test_backups_and_points_have_separate_times() -> None:
    directory = with_everything(9).machine.view.directory

    assert last_backup_time(directory) == EVERYTHING.last_backup
    assert last_point_time(directory) == EVERYTHING.last_point
    assert last_backup_time(EMPTY.directory) == last_point_time(EMPTY.directory) == 0


def test_a_reserved_record_of_no_known_setting_is_kept() -> None:
    directory = replace(EMPTY.directory, groups={2**35: GroupRecord(RETIRED, 7, ())})

    assert from_records(directory) == directory


def test_a_node_in_an_unknown_state_counts_as_cordoned() -> None:
    (node_record,) = STORED["cordon"][0].keys() - {2**62}
    record = GroupRecord(RETIRED, 8 + len(NodeState), ())

    directory = from_records(replace(EMPTY.directory, groups={node_record: record}))

    assert state_of(directory, "n1") is NodeState.CORDONED


def test_a_node_that_registers_meanwhile_prevents_the_conversion() -> None:
    controller = with_everything(8)
    command = settings_command(reply_of(controller), ClusterSettings(feature_level=9))
    controller.ask(register("unknown release"))

    assert controller.ask(command).code is Code.DIRECTORY_CHANGED
    assert SETTINGS_KEY not in controller.rows.map


@pytest.mark.parametrize("is_stale", [False, True])
def test_an_old_client_changes_converted_settings_unless_its_view_is_stale(is_stale: bool) -> None:
    controller = with_everything(9)
    config, read = reply_of(controller)
    changes = ClusterSettings(default_factor=1, node_states={"a": NodeRecord(NodeState.ACTIVE, 3)})
    if is_stale:
        controller.ask(register("c"))

    records = to_records(Directory(read.version, {}, read.nodes, changes))
    controller.ask(RestoreConfig(View(config, records)))

    assert settings_of(controller) == (CONVERTED if is_stale else CONVERTED.updated(changes))
    assert group_rows(controller) == 2


def test_a_stale_view_does_not_revive_the_state_of_a_forgotten_node() -> None:
    controller = with_everything(9)
    move = move_shards_command(reply_of(controller), {0: 2})
    controller.ask(ForgetNode(NodeId("a")))
    controller.ask(register("a"))

    assert controller.ask(move).code is Code.OK

    assert state_of(controller.machine.view.directory, "a") is NodeState.ACTIVE
    assert state_of(controller.machine.view.directory, "b") is NodeState.CORDONED


@pytest.mark.parametrize(("survivor_level", "level"), [(8, 8), (8, 9), (9, 9)])
def test_a_recovery_adopts_the_settings_that_the_nodes_know(
    survivor_level: int, level: int
) -> None:
    survivor, lost = with_everything(survivor_level), with_everything(level)
    update(lost, ClusterSettings(default_factor=3, filling={1: True}))

    assert survivor.ask(restore_command(reply_of(lost))).code is Code.OK

    assert settings_of(survivor) == settings_of(lost)
    assert (SETTINGS_KEY in survivor.rows.map) == (level == 9)


@pytest.mark.parametrize("level", [8, 9])
def test_a_restored_controller_has_only_the_feature_level(level: int) -> None:
    controller = with_everything(level)
    config, directory = controller.machine.view

    rewrite_restored_rows(controller.rows, config.groups, directory.nodes)

    assert controller.restarted().view.directory.settings == ClusterSettings(feature_level=9)
    assert group_rows(controller) == 2


def test_a_reply_has_the_same_records_after_the_conversion() -> None:
    before, after = (
        decode_view(encode_reply_view(with_everything(level).machine.view)).directory
        for level in (8, 9)
    )

    assert after.settings == NO_SETTINGS
    assert before.groups.keys() == after.groups.keys()
    assert [gid for gid in after.groups if after.groups[gid] != before.groups[gid]] == [2**34 + 64]
    assert from_records(after).settings == CONVERTED


@pytest.mark.parametrize(
    "fields",
    [
        [],
        {"unknown": 1},
        {"auto_grow": 1},
        {"default_factor": -1},
        {"filling": [[2**32, True]]},
        {"group_factors": [[1, 3], [1, 5]]},
        {"node_states": [["a", [len(NodeState), 1]]]},
    ],
    ids=str,
)
def test_invalid_settings_are_rejected(fields: object) -> None:
    with pytest.raises(BadConfig):
        decode_settings(pack_fields([fields]))


REPLAY = """
import json, sys
sys.path.insert(0, sys.argv[1])
import shardctrler.machine as module
assert module.__file__.startswith(sys.argv[1])

class Rows(dict):
    put = dict.__setitem__
    def put_lazy(self, key, row):
        self[key] = row.encode()
    put_late = put_lazy  # the name in releases up to 0.4.0
    def delete(self, key):
        self.pop(key, None)
    def range(self, low, high, *rest, **more):
        return [(key, self[key]) for key in sorted(self) if low <= key < high]

nshards, log = json.load(sys.stdin)
rows, machine = Rows(), module.ControllerMachine(nshards)
machine.reload(rows)
codes = [machine.apply(at, bytes.fromhex(raw), rows).code for at, raw in enumerate(log, 1)]
module.ControllerMachine(nshards).reload(rows)
print(list(map(int, codes)), sorted(rows.items()))
"""


def random_change(rng: Random, views: list[View]) -> Change | None:
    """Return a command below level 9, built from a view that may be out of date."""
    view, node = rng.choice(views[-3:]), rng.choice("abc")
    name = rng.choice([name for name in ClusterSettings._fields if name != "node_states"])
    return rng.choice(
        [
            register(node),
            ForgetNode(NodeId(node)),
            set_states_command(view, {node: rng.choice(list(NodeState))}),
            settings_command(view, ClusterSettings(**{name: getattr(EVERYTHING, name)})),
            record_backup_command(view, rng.randrange(1, 99)),
            move_shards_command(view, {0: rng.choice([1, 2])}, filled=[1]),
        ]
    )


@pytest.mark.long
@pytest.mark.parametrize("release", ["0.1.0", "0.3.0", "0.9.0"])
def test_a_released_replica_derives_the_same_rows_below_level_9(
    release: str, tmp_path: Path
) -> None:
    version_of(RELEASES[release], tmp_path)
    ours, rng = Controller(), Random(release)
    log, views = [encode_command(OpenSession())], []
    change: Change | None = Join((group(1), group(2)))
    for _ in range(300):
        if change is not None:
            ours.ask(change)
            log.append(encode_command(Request(ours.session, ours.seq, ours.seq, change)))
        views.append(reply_of(ours))
        change = random_change(rng, views)

    def rows_of(sources: Path) -> str:
        given = json.dumps([NSHARDS, [raw.hex() for raw in log]])
        command = [sys.executable, "-c", REPLAY, str(sources)]
        ended = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    assert settings_of(ours).feature_level == 8
    assert rows_of(tmp_path) == rows_of(Path(__file__).parents[2])
