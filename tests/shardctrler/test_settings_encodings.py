"""The directory records that hold metadata: their IDs and bytes are a stored format."""

from dataclasses import replace
from hashlib import sha256

import pytest

from raft.types import NodeId
from shardctrler.codec import encode_group
from shardctrler.commands import Request, RestoreConfig, encode_command
from shardctrler.old_settings import restore_command
from shardctrler.setting_types import ClusterSettings, NodeState, ReplicationFactors
from shardctrler.settings import (
    record_backup_command,
    set_auto_grow_command,
    set_replication_factors_command,
    set_states_command,
    settings_command,
)
from shardctrler.types import Directory, NodeAddresses, View, first_config

EMPTY = View(first_config(4), Directory(7, {}, {NodeId("n1"): NodeAddresses("n1:1", "n1:2")}))
AT_LEVEL_1 = View(EMPTY.config, replace(EMPTY.directory, settings=ClusterSettings(feature_level=1)))


def restoring(settings: ClusterSettings) -> RestoreConfig:
    return restore_command(View(EMPTY.config, replace(EMPTY.directory, settings=settings)))


COMMANDS = {
    "factors": set_replication_factors_command(EMPTY, ReplicationFactors(5, {0: 3, 2**31 - 1: 7})),
    "recovery": restoring(ClusterSettings(recoveries=2)),
    "grow": set_auto_grow_command(EMPTY, True),
    "do not grow": set_auto_grow_command(EMPTY, False),
    "first level": settings_command(EMPTY, ClusterSettings(feature_level=6)),
    "level": settings_command(AT_LEVEL_1, ClusterSettings(feature_level=6)),
    "backup": record_backup_command(EMPTY, 1000),
    "point": record_backup_command(EMPTY, 1000, is_point=True),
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


@pytest.mark.parametrize("name", COMMANDS)
def test_metadata_is_stored_as_released_versions_store_it(name: str) -> None:
    command = COMMANDS[name]
    assert command is not None
    rows = {gid: encode_group(one).hex() for gid, one in command.view.directory.groups.items()}
    logged = encode_command(Request(1, 1, 1, command))

    assert (rows, sha256(logged).hexdigest()[:16]) == STORED[name]
