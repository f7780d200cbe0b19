"""The directory records that hold metadata: their IDs and bytes are a stored format."""

from hashlib import sha256
from itertools import combinations

import pytest

from raft.types import GroupId, NodeId
from shardctrler.codec import encode_group
from shardctrler.commands import Request, RestoreConfig, encode_command
from shardctrler.setting_types import NodeState, ReplicationFactors
from shardctrler.settings import (
    Reserved,
    raise_level_command,
    record_backup_command,
    set_auto_grow_command,
    set_replication_factors_command,
    set_states_command,
    with_filling,
    with_recovery_marker,
)
from shardctrler.types import Directory, NodeAddresses, View, first_config
from shardkv.protocol.fields import GID_MAX

EMPTY = View(first_config(4), Directory(7, {}, {NodeId("n1"): NodeAddresses("n1:1", "n1:2")}))


def restoring(directory: Directory) -> RestoreConfig:
    return RestoreConfig(View(EMPTY.config, directory))


COMMANDS = {
    "factors": set_replication_factors_command(EMPTY, ReplicationFactors(5, {0: 3, 2**31 - 1: 7})),
    "recovery": restoring(with_recovery_marker(EMPTY.directory, 2)),
    "grow": set_auto_grow_command(EMPTY, True),
    "do not grow": set_auto_grow_command(EMPTY, False),
    "first level": raise_level_command(EMPTY, 6),
    "level": raise_level_command(raise_level_command(EMPTY, 6).view, 6),
    "backup": record_backup_command(EMPTY, 1000),
    "point": record_backup_command(EMPTY, 1000, is_point=True),
    "filling": restoring(with_filling(EMPTY.directory, [9], filling=True)),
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


@pytest.mark.parametrize("name", COMMANDS)
def test_metadata_is_stored_as_released_versions_store_it(name: str) -> None:
    command = COMMANDS[name]
    assert command is not None
    rows = {gid: encode_group(one).hex() for gid, one in command.view.directory.groups.items()}
    logged = encode_command(Request(1, 1, 1, command))

    assert (rows, sha256(logged).hexdigest()[:16]) == STORED[name]


def test_reserved_ranges_do_not_overlap() -> None:
    for one, other in combinations(Reserved.__members__.values(), 2):
        assert one.value.stop <= other.value.start or other.value.stop <= one.value.start


def test_reserved_ranges_lie_between_real_groups_and_the_largest_stored_integer() -> None:
    assert not is_metadata_record(GroupId(GID_MAX))
    for kind in Reserved:
        assert is_metadata_record(kind.gid()) and kind.value.stop <= 2**63


def test_indexed_ranges_hold_their_largest_index() -> None:
    assert Reserved.GROUP_FACTOR.gid(GID_MAX) in Reserved.GROUP_FACTOR.value
    assert Reserved.FILLING.gid(GID_MAX) in Reserved.FILLING.value
    assert Reserved.NODE_STATE.gid(2**60 - 1) in Reserved.NODE_STATE.value
