"""The backup manifest, `DIR/manifest`, which is written last.

    shardkv-backup 1 <SHA-256 of everything after this line>
    {"cluster": ..., "config": ..., "groups": [...], ...}

The first line has the same layout in all formats, so an older version can detect a format that it
does not support. A directory whose manifest is missing or has the wrong hash is not a backup.

`nodes`, `settings`, `rotated_as` and `exact` are optional fields of format 1.
Versions that do not know them ignore them, so they can still restore the data of a newer backup.
"""

import hashlib
import json
import re
from dataclasses import asdict, dataclass
from typing import Any, Final

from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.settings.backup_settings import BackupSettings

NAME: Final = "manifest"
FORMAT: Final = 1
MANIFEST_BYTES_MAX: Final = 1024 * 1024
_MAGIC: Final = b"shardkv-backup"
_NUMBER_MAX: Final = 2**63 - 1
_HEX_32: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)
_HEX_64: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
STAGGERED: Final = (
    "not a point-in-time snapshot: the groups were captured one after another, so the data may "
    "contain a write and miss an earlier one to another group"
)
"""The description of a stored backup whose manifest says so. New backups are always one instant."""


class UnknownBackupFormat(BackupDamaged):
    """The backup has a format that this version does not know."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupFile:
    """One group of the backup, and the file that holds it."""

    gid: int  # 0 for the controller
    uuid: str  # the group's UUID in the old cluster, in hex
    index: int  # the last entry in the snapshot, which was committed
    term: int  # that entry's term
    newest_term: int  # the highest term that the replica had seen
    nodes: tuple[str, ...]  # the nodes of the group's voters
    rows: int  # the number of rows of all kinds
    keys: int  # the number of client keys
    sessions: int
    bytes: int  # the file's size
    sha256: str  # the file's hash, in hex

    @property
    def name(self) -> str:
        """The file name. It is derived from the group ID, so a manifest cannot name other files."""
        return file_name(self.gid)


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """The contents of a backup manifest."""

    version: str  # the version of the program that wrote it
    made: str  # the creation time, for display only
    cluster: str  # the ID of the cluster that was backed up, in hex
    nshards: int
    config: int  # the configuration number of the cut
    groups: tuple[GroupFile, ...]  # the controller first, then by group ID
    nodes: int = 0  # the cluster's node count; 0 if the backup's version did not record it
    settings: BackupSettings | None = None  # None if the backup's version did not record them
    rotated_as: str = ""  # the name that `backup --keep` gave it; "" if it must never be pruned
    exact: bool = False  # whether all groups are known to be from one instant

    @property
    def is_one_instant(self) -> bool:
        """Whether the data is from one instant, as that of a single group always is."""
        return self.exact or len(self.groups) <= 2

    @property
    def keys(self) -> int:
        return sum(group.keys for group in self.groups)


def file_name(gid: int) -> str:
    return f"group-{gid}.rows"


def encode(manifest: Manifest) -> bytes:
    fields = asdict(manifest)
    for name in ("nodes", "settings", "rotated_as", "exact"):
        if fields[name] in (None, 0, ""):
            del fields[name]
    body = json.dumps(fields, indent=1, sort_keys=True).encode() + b"\n"
    head = b"%s %d %s\n" % (_MAGIC, FORMAT, hashlib.sha256(body).hexdigest().encode())
    return head + body


def decode(data: bytes) -> Manifest:
    """Parse a manifest.

    Raises:
        UnknownBackupFormat: The manifest has a format that this version does not support.
        BackupDamaged: The hash does not match, or a field is invalid.
    """
    head, newline, body = data.partition(b"\n")
    words = head.split(b" ")
    if not newline or len(words) < 3 or words[0] != _MAGIC or not words[1].isdigit():
        raise BackupDamaged(
            "the manifest does not belong to a shardkv backup, or its header is damaged"
        )
    if int(words[1][:9]) != FORMAT:
        raise UnknownBackupFormat(
            f"the backup has format {int(words[1][:9])}, but this version reads format "
            f"{FORMAT}; use the version that wrote it"
        )
    if hashlib.sha256(body).hexdigest().encode() != words[2]:
        raise BackupDamaged("the manifest is damaged: its hash does not match")
    try:
        return _parse_manifest(json.loads(body))
    except (KeyError, TypeError, ValueError) as error:
        raise BackupDamaged(f"the manifest has invalid fields: {error}") from error


def _parse_manifest(content: dict[str, Any]) -> Manifest:
    rows = content["groups"]
    if not isinstance(rows, list) or not rows:
        raise TypeError("groups must be a list")
    groups = tuple(_parse_group(row) for row in rows)
    gids = [group.gid for group in groups]
    if gids[0] != 0 or gids != sorted(set(gids)):
        raise ValueError("groups must be in ascending order, starting with the controller")
    return Manifest(
        version=_parse_text(content["version"]),
        made=_parse_text(content["made"]),
        cluster=_parse_hex(content["cluster"], _HEX_32),
        nshards=_parse_number(content["nshards"], 1),
        config=_parse_number(content["config"]),
        groups=groups,
        nodes=_parse_number(content.get("nodes", 0)),
        settings=_parse_settings(content["settings"]) if "settings" in content else None,
        rotated_as=_parse_text(content["rotated_as"]) if "rotated_as" in content else "",
        exact=content.get("exact") is True,
    )


def _parse_settings(content: object) -> BackupSettings:
    if not isinstance(content, dict):
        raise TypeError("settings must be an object")
    for key, items in content.items():
        if not isinstance(items, list) or not all(isinstance(item, str) for item in items):
            raise TypeError(f"the setting {key!r:.64} must be a list of strings")
    return {key: tuple(items) for key, items in content.items()}


def _parse_group(row: dict[str, Any]) -> GroupFile:
    nodes = row["nodes"]
    if not isinstance(nodes, list):
        raise TypeError("nodes must be a list")
    return GroupFile(
        gid=_parse_number(row["gid"]),
        uuid=_parse_hex(row["uuid"], _HEX_32),
        index=_parse_number(row["index"]),
        term=_parse_number(row["term"]),
        newest_term=_parse_number(row["newest_term"]),
        nodes=tuple(_parse_text(node) for node in nodes),
        rows=_parse_number(row["rows"]),
        keys=_parse_number(row["keys"]),
        sessions=_parse_number(row["sessions"]),
        bytes=_parse_number(row["bytes"]),
        sha256=_parse_hex(row["sha256"], _HEX_64),
    )


def _parse_number(value: object, minimum: int = 0) -> int:
    if type(value) is not int or not minimum <= value <= _NUMBER_MAX:
        raise ValueError(f"a number is out of range: {value!r:.32}")
    return value


def _parse_text(value: object) -> str:
    if not isinstance(value, str) or len(value) > 256:
        raise TypeError("a string is missing or too long")
    return value


def _parse_hex(value: object, shape: re.Pattern[str]) -> str:
    if not isinstance(value, str) or not shape.fullmatch(value):
        raise ValueError(f"invalid hexadecimal value: {value!r:.64}")
    return value
