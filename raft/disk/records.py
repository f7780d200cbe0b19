"""The on-disk format of the log database: keys, records and the hash chain.

    key                      record                                   one per
    i                        node identity                            node
    b                        boot number (times opened)               node
    n                        write number                             node
    t <gid>                  tombstone: highest replica ID used       group with a former replica
    g <gid>                  dropped range: end of a dropped log      dropped log, until swept
    r <gid>                  UUID, replica ID, incarnation            replica
    h <gid>                  term and vote                            replica
    s <gid>                  start of the log, with its membership    replica
    l <gid>                  end of the log                           replica
    e <gid> <index>          log entry                                entry

Numbers in keys are big-endian, so key order equals index order. Every record except an entry is
*sealed*: it consists of the CRC-32 of its key and body, followed by the body. The body is a format
byte and then either a msgpack array or, in frequently written records, fixed-length fields. Reading
a record thus detects both corruption and a record stored under the wrong key.

An entry has a *chain value* instead of a checksum. It is a hash of the previous chain value and the
entry's index, term, kind and data (or the data's checksum, for a large entry). The start record
holds the first value and the end record the last. An entry that is modified, lost, reordered or
left over from another log therefore breaks the chain (invariants R3 and R18).

Decoding checks every type and range. Invalid data raises `DataUnusable`, whose message names the
record, the problem and the remedy.
"""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack

from raft.checksum import crc32
from raft.core.codec import decode_membership, encode_membership
from raft.errors import REJOIN_ADVICE as REJOIN_ADVICE
from raft.errors import BadMessage, DataUnusable
from raft.types import (
    Entry,
    EntryId,
    EntryKind,
    GroupId,
    GroupUuid,
    HardState,
    Index,
    Membership,
    NodeId,
    ReplicaId,
    SnapshotMeta,
    Term,
)

FORMAT: Final = 1
"""The record format that this version writes. It reads no other, except `LARGE_ENTRY`."""
LARGE_ENTRY: Final = 2
"""The format of entries from `LARGE_ENTRY_BYTES`, for which the chain covers the data's checksum
instead of the data. Hashing the data took a fifth of the time to write a file. The LevelDB blocks
that store all other entries also use 32-bit checksums.
"""
LARGE_ENTRY_BYTES: Final = 16 * 1024
"""This includes the entries of a bulk load. Readers accept either format at any size."""
CHAIN_BYTES: Final = 16
CLUSTER_BYTES: Final = 16
UUID_BYTES: Final = 16
NUMBER_MAX: Final = 2**63 - 1
KINDS: Final = tuple(EntryKind)
MARKER: Final = 0x33
"""The format of the whole directory. It is stored as the format of the identity record, which every
release reads first, so one that is too old for the directory refuses it.
"""
MARKER_WITH_USERS: Final = 0x34
"""The same once the cluster has had users, after which a missing user table counts as lost."""

IDENTITY_KEY: Final = b"i"
BOOT_KEY: Final = b"b"
WRITE_NUMBER_KEY: Final = b"n"
REPLICA, TOMBSTONE, HARD_STATE, START, TAIL, ENTRY = b"r", b"t", b"h", b"s", b"l", b"e"
DROPPED_RANGE: Final = b"g"
APPLICATION: Final = b"k"
"""The key prefix for application data that must be synced. This package never reads it."""

UPGRADE_ADVICE: Final = "Start the newer version that wrote it."

_U64: Final = Struct(">Q")
_ENTRY_KEY: Final = Struct(">cQQ")
_ENTRY_HEAD: Final = Struct(f">BBQ{CHAIN_BYTES}s")  # format, kind, term, chain value
_ENTRY_HEAD_BYTES: Final = _ENTRY_HEAD.size
_TAIL: Final = Struct(f">BBQ{CHAIN_BYTES}sQ")  # format, 0, term, chain value, index
_LINK: Final = Struct(f">{CHAIN_BYTES}sQQB")  # previous chain value, index, term, kind
_LARGE_LINK: Final = Struct(f">{CHAIN_BYTES}sQQBBQI")  # the same, plus format, length, CRC-32
_START_LINK: Final = Struct(f">{UUID_BYTES}sQQ")
_HARD_STATE: Final = Struct(">BQQ")
_FORMAT_BYTE: Final = bytes([FORMAT])


class NodeIdentity(NamedTuple):
    """The cluster and node that own a data directory."""

    cluster: bytes  # 16 random bytes, generated when the cluster is bootstrapped
    node: NodeId


class ReplicaRecord(NamedTuple):
    """The identity of a replica on this node. `incarnation` is chosen randomly at creation."""

    gid: GroupId
    uuid: GroupUuid
    replica: ReplicaId
    incarnation: int


class LogStart(NamedTuple):
    """The start of a log: the preceding entry, its membership and its chain value."""

    meta: SnapshotMeta
    chain: bytes


class LogTail(NamedTuple):
    """The end of a log: its last entry and chain value."""

    last: EntryId
    chain: bytes


# Keys


@lru_cache(maxsize=4096)  # every save of a group uses the same few keys
def group_key(kind: bytes, gid: GroupId) -> bytes:
    return kind + _U64.pack(gid)


def group_of(key: bytes) -> GroupId:
    """Return the group ID in a key built by `group_key`."""
    return GroupId(_U64.unpack_from(key, 1)[0])


def entry_key(gid: GroupId, index: int) -> bytes:
    return _ENTRY_KEY.pack(ENTRY, gid, index)


def index_of(key: bytes) -> Index:
    """Return the index in an entry's key."""
    return Index(_U64.unpack_from(key, 9)[0])


# Sealed records


def seal(key: bytes, body: bytes) -> bytes:
    """Prepend a checksum of `key` and `body` to `body`, which starts with its format byte."""
    return crc32(body, crc32(key)).to_bytes(4, "big") + body


def unseal(what: str, key: bytes, raw: bytes | None, newest: int = FORMAT) -> bytes:
    """Verify a sealed record's checksum and format, and return its body.

    Args:
        newest: The newest format allowed for this record.

    Raises:
        DataUnusable: The record is missing, corrupt, stored under the wrong key, or too new.
    """
    if raw is None:
        raise corruption_error(what, "the record is missing")
    body = raw[4:]
    if len(raw) < 5 or crc32(body, crc32(key)) != int.from_bytes(raw[:4], "big"):
        raise corruption_error(what, "the checksum does not match")
    if not FORMAT <= body[0] <= newest:
        raise DataUnusable(
            f"{what}: the record has format {body[0]}, but this version reads format {newest}. "
            f"{UPGRADE_ADVICE}"
        )
    return body


def corruption_error(what: str, why: str) -> DataUnusable:
    return DataUnusable(f"{what}: {why}. {REJOIN_ADVICE}")


def entry_error(gid: GroupId, index: int, why: str) -> DataUnusable:
    return corruption_error(f"log database, group {gid}, entry {index}", why)


def seal_fields(key: bytes, fields: Sequence[object], version: int = FORMAT) -> bytes:
    return seal(key, bytes([version]) + msgpack.packb(fields))


def unseal_fields(
    what: str, key: bytes, raw: bytes | None, types: Sequence[type], newest: int = FORMAT
) -> list[Any]:
    """Return the fields of a sealed msgpack record, checking types and the range [0, 2**63)."""
    body = unseal(what, key, raw, newest)
    try:
        fields = msgpack.unpackb(body[1:], use_list=True)
    except (ValueError, msgpack.UnpackException) as error:
        why = f"the record is not valid msgpack ({type(error).__name__})"
        raise corruption_error(what, why) from error
    if not isinstance(fields, list) or [type(field) for field in fields] != list(types):
        raise corruption_error(what, "the fields have unexpected types")
    if any(type(field) is int and not 0 <= field <= NUMBER_MAX for field in fields):
        raise corruption_error(what, "a number is out of range")
    return fields


# Node records


def encode_identity(identity: NodeIdentity, marker: int = MARKER) -> bytes:
    assert len(identity.cluster) == CLUSTER_BYTES and identity.node, (
        f"invalid node identity: {identity}"
    )
    return seal_fields(IDENTITY_KEY, identity, marker)


def decode_identity(raw: bytes | None) -> NodeIdentity:
    what = "log database, node identity"
    cluster, node = unseal_fields(what, IDENTITY_KEY, raw, (bytes, str), newest=MARKER_WITH_USERS)
    if len(cluster) != CLUSTER_BYTES or not node:
        raise corruption_error(what, "the cluster ID is not 16 bytes long, or the node ID is empty")
    return NodeIdentity(cluster, NodeId(node))


def marker_of(raw: bytes) -> int:
    """Return the format marker of an identity record that was already validated."""
    return raw[4]


def encode_number(key: bytes, number: int) -> bytes:
    return seal(key, _FORMAT_BYTE + _U64.pack(number))


def decode_number(what: str, key: bytes, raw: bytes | None) -> int:
    body = unseal(what, key, raw)
    if len(body) != 9:
        raise corruption_error(what, "the record has the wrong length")
    number: int = _U64.unpack_from(body, 1)[0]
    if number > NUMBER_MAX:
        raise corruption_error(what, "the number is out of range")
    return number


# Replica records


def encode_replica(record: ReplicaRecord) -> bytes:
    assert len(record.uuid) == UUID_BYTES and record.replica > 0, f"invalid replica: {record}"
    return seal_fields(group_key(REPLICA, record.gid), record)


def decode_replica(key: bytes, raw: bytes) -> ReplicaRecord:
    what = f"log database, replica record {key.hex()}"
    gid, uuid, replica, incarnation = unseal_fields(what, key, raw, (int, bytes, int, int))
    if group_key(REPLICA, gid) != key or len(uuid) != UUID_BYTES or replica == 0:
        raise corruption_error(what, "invalid group ID, UUID or replica ID")
    return ReplicaRecord(GroupId(gid), GroupUuid(uuid), ReplicaId(replica), incarnation)


def encode_hard_state(gid: GroupId, state: HardState) -> bytes:
    return seal(group_key(HARD_STATE, gid), _HARD_STATE.pack(FORMAT, *state))


def decode_hard_state(gid: GroupId, raw: bytes | None) -> HardState:
    what = f"log database, group {gid}, term and vote"
    body = unseal(what, group_key(HARD_STATE, gid), raw)
    if len(body) != _HARD_STATE.size:
        raise corruption_error(what, "the record has the wrong length")
    _, term, vote = _HARD_STATE.unpack(body)
    if term > NUMBER_MAX or vote > NUMBER_MAX:
        raise corruption_error(what, "the term or the vote is out of range")
    return HardState(Term(term), ReplicaId(vote))


def encode_start(gid: GroupId, start: LogStart) -> bytes:
    index, term = start.meta.last
    return seal_fields(
        group_key(START, gid), (index, term, encode_membership(start.meta.membership), start.chain)
    )


def decode_start(gid: GroupId, raw: bytes | None) -> LogStart:
    what = f"log database, group {gid}, start of the log"
    index, term, members, chain = unseal_fields(
        what, group_key(START, gid), raw, (int, int, bytes, bytes)
    )
    if len(chain) != CHAIN_BYTES:
        raise corruption_error(what, "the chain value has the wrong length")
    meta = SnapshotMeta(EntryId(Index(index), Term(term)), decode_stored_membership(what, members))
    return LogStart(meta, chain)


def encode_tail(gid: GroupId, tail: LogTail) -> bytes:
    (index, term), chain = tail
    return seal(group_key(TAIL, gid), _TAIL.pack(FORMAT, 0, term, chain, index))


def decode_tail(gid: GroupId, raw: bytes | None) -> LogTail:
    what = f"log database, group {gid}, end of the log"
    body = unseal(what, group_key(TAIL, gid), raw)
    if len(body) != _TAIL.size:
        raise corruption_error(what, "the record has the wrong length")
    _, _, term, chain, index = _TAIL.unpack(body)
    if term > NUMBER_MAX or index > NUMBER_MAX:
        raise corruption_error(what, "the index or the term is out of range")
    return LogTail(EntryId(index, term), chain)


@lru_cache(maxsize=64)  # the same few memberships are read repeatedly
def decode_stored_membership(what: str, encoded: bytes) -> Membership:
    try:
        return decode_membership(encoded)
    except BadMessage as error:
        raise corruption_error(what, f"cannot decode the membership ({error})") from error


# Entries and the hash chain


def initial_chain(uuid: GroupUuid, start: EntryId) -> bytes:
    """Return the initial chain value for a log of group `uuid` that starts after `start`."""
    return blake2b(_START_LINK.pack(uuid, *start), digest_size=CHAIN_BYTES).digest()


def extend_chain(previous: bytes, entry: Entry, version: int | None = None) -> bytes:
    """Return the chain value of an entry whose predecessor has the value `previous`.

    Args:
        version: The entry's storage format, or None for the one that `encode_entry` would use.
    """
    index, term, kind, data = entry
    if version is None:
        version = FORMAT if len(data) < LARGE_ENTRY_BYTES else LARGE_ENTRY
    if version == LARGE_ENTRY:
        link = _LARGE_LINK.pack(previous, index, term, kind, version, len(data), crc32(data))
        return blake2b(link, digest_size=CHAIN_BYTES).digest()
    chain = blake2b(_LINK.pack(previous, index, term, kind), digest_size=CHAIN_BYTES)
    chain.update(data)
    return chain.digest()


def encode_entry(entry: Entry, chain: bytes) -> bytes:
    version = FORMAT if len(entry[3]) < LARGE_ENTRY_BYTES else LARGE_ENTRY
    return _ENTRY_HEAD.pack(version, entry[2], entry[1], chain) + entry[3]


def peek_entry(gid: GroupId, index: int, raw: bytes | None) -> tuple[Term, bytes]:
    """Return a stored entry's term and chain value without verifying them."""
    if raw is None:
        raise entry_error(gid, index, "the record is missing")
    if len(raw) < _ENTRY_HEAD_BYTES:
        raise entry_error(gid, index, "the record is too short")
    _, _, term, chain = _ENTRY_HEAD.unpack_from(raw)
    return term, chain


def decode_entry(
    gid: GroupId, index: Index, raw: bytes | None, previous: bytes
) -> tuple[Entry, bytes]:
    """Decode an entry, verify it against `previous`, and return it with its chain value.

    Raises:
        DataUnusable: The entry is missing, corrupt, too new, or does not follow `previous`.
    """
    term, chain = peek_entry(gid, index, raw)
    assert raw is not None
    version, kind = raw[0], raw[1]
    if version > LARGE_ENTRY:
        raise DataUnusable(
            f"log database, group {gid}, entry {index}: the entry has format {version} (or is "
            f"damaged), but this version reads format {LARGE_ENTRY}. {UPGRADE_ADVICE} Otherwise: "
            f"{REJOIN_ADVICE}"
        )
    if version < FORMAT or kind >= len(KINDS) or term > NUMBER_MAX:
        raise entry_error(gid, index, "the format, kind or term is out of range")
    entry = Entry(index, term, KINDS[kind], raw[_ENTRY_HEAD_BYTES:])
    if extend_chain(previous, entry, version) != chain:
        raise entry_error(gid, index, "the hash chain breaks here")
    return entry, chain
