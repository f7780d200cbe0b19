"""The node settings that a backup records and a restore carries over to the new cluster.

These settings determine the cluster's guarantees: which writes survive the loss of a quorum, how
long revoked permissions can linger, what HTTP may change, and when failover and repair start.
Addresses, locations, TLS files, logging and storage tuning belong to the machines that run the new
cluster, so they are not carried over.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from shardkv.settings.table import KEY_BY_NAME, TABLE, NodeConfig
from shardkv.settings.values import EVERY_KEY

_PREFIXES: Final = "keep_writes"
"""The name of `hinted_handoff_prefixes` in the backup format."""
SAVED_KEYS: Final = (
    _PREFIXES,
    "write_quorum",
    "rights_age_max_seconds",
    "http_actions",
    "http_get_writes",
    "heartbeat_ms",
    "election_min_ms",
    "election_max_ms",
    "heal",
    "heal_grace_seconds",
    "heal_suspect_seconds",
    "heal_dead_seconds",
    "free_percent_min",
)

type BackupSettings = Mapping[str, tuple[str, ...]]
"""Settings that differ from their defaults, as text. Only a list has more than one item."""


def settings_for_backup(config: NodeConfig) -> BackupSettings:
    """Return the settings of one node that a backup records."""
    found = {}
    for key in SAVED_KEYS:
        value = getattr(config, KEY_BY_NAME[key])
        if value == TABLE[KEY_BY_NAME[key]].default:
            continue
        if isinstance(value, tuple):
            found[key] = tuple(prefix or EVERY_KEY for prefix in value)
        else:
            found[key] = (str(value).lower(),)
    return found


def merge_settings(nodes: Sequence[BackupSettings]) -> BackupSettings:
    """Combine the settings of several nodes, which may differ.

    The result has the hinted prefixes of all nodes, the strictest write quorum and the strictest
    limit on stale permissions. The other settings constrain each other, so they are taken together
    from the largest set of nodes that agree on them.
    """
    merged_separately = (_PREFIXES, "write_quorum", "rights_age_max_seconds")
    votes = Counter(
        tuple(sorted(i for i in node.items() if i[0] not in merged_separately)) for node in nodes
    )
    found = dict(votes.most_common(1)[0][0]) if votes else {}
    if prefixes := {prefix for node in nodes for prefix in node.get(_PREFIXES, ())}:
        found[_PREFIXES] = tuple(sorted(prefixes))
    quorums = [int(node.get("write_quorum", ("0",))[0]) for node in nodes]
    if quorums and all(quorums):  # The default of 0 requires every replica.
        found["write_quorum"] = (str(max(quorums)),)
    if ages := [age for node in nodes for age in node.get("rights_age_max_seconds", ())]:
        found["rights_age_max_seconds"] = (min(ages, key=int),)
    return found


def validate_settings(settings: BackupSettings) -> dict[str, str | tuple[str, ...]]:
    """Return the settings that this version carries over, in the form that `sources.render` takes.

    Raises:
        ValueError: A value is invalid. The message names its key.
        ConfigError: The values contradict each other.
    """
    texts: dict[str, str | tuple[str, ...]] = {}
    values = {}
    for key in (key for key in SAVED_KEYS if key in settings):
        items, row = settings[key], TABLE[KEY_BY_NAME[key]]
        is_list = row.kind.is_list or len(items) != 1
        texts[key] = items if is_list else items[0]
        try:
            values[KEY_BY_NAME[key]] = row.read(list(items) if is_list else items[0])
        except ValueError as error:
            raise ValueError(f"{key} {error}") from error
    NodeConfig(node="n1", **values).check()
    return texts
