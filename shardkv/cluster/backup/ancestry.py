"""The backups that a restored cluster descends from, oldest first, in a row of its controller.

Only a restore writes the row. Replicas of every version copy it with their snapshots, unread.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from raft.ports import Rows
from shardctrler.codec import pack_fields, parse_list, parse_str, unpack_fields

KEY: Final = b"o"


class Ancestor(NamedTuple):
    cluster: str  # the ID of the cluster that was backed up, in hex
    made: str  # the time of the backup or point, as in its manifest


def decode(row: bytes) -> tuple[Ancestor, ...]:
    """Decode the row, or raise `BadConfig`."""
    return tuple(Ancestor(*map(parse_str, parse_list(one, 2))) for one in unpack_fields(row))


def append(rows: Rows, parent: Ancestor) -> None:
    """Record a restore."""
    ancestors = [*decode(row), parent] if (row := rows.get(KEY)) else [parent]
    rows.put(KEY, pack_fields(ancestors))


def other_clusters(cluster: str, ancestors: Iterable[str], found: Iterable[str]) -> dict[str, str]:
    """Return a warning, by ID, for each of the clusters in `found` that is another cluster.

    This is the rule for both scheduled and continuous backups. A cluster continues the backups of
    those that it was restored from. Beside any other cluster's backups, the newest one may not have
    the data that the operator wants, as when the nodes came back empty. The backup is still taken,
    because the new cluster may be the one that matters.
    """
    return {
        other: f"warning: this location also holds cluster {other}, from which cluster {cluster} "
        "is not known to be restored"
        for other in sorted(set(found) - {cluster, *ancestors})
    }
