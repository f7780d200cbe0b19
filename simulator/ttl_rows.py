"""Helpers that find the keys with a TTL, which an `ExpireKeys` may delete, in a shard's records."""

from raft.ports import Reader


def version_in(row: bytes | None) -> int:
    """Return the version in a data record, or 0 if `row` is None."""
    return 0 if row is None else int.from_bytes(row[1:9])


def versions_with_ttl(rows: Reader, prefix: bytes) -> dict[bytes, int]:
    """Return the version of every key with a TTL in the shard generation at `prefix`."""
    lives = prefix + b"l"
    keys = [row_key[len(lives) :] for row_key, _ in rows.range(lives, prefix + b"m")]
    return {key: version_in(rows.get(prefix + b"d" + key)) for key in keys}
