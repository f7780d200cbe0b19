"""Which keys of a shard have a life, by the rows alone: what an `Expire` may end."""

from raft.ports import Reader


def version_in(row: bytes | None) -> int:
    """Of a data row; 0 where there is none."""
    return 0 if row is None else int.from_bytes(row[1:9])


def versions_with_ttl(rows: Reader, prefix: bytes) -> dict[bytes, int]:
    """The versions of all keys that have a life, in the copy whose rows begin with `prefix`."""
    lives = prefix + b"l"
    keys = [row_key[len(lives) :] for row_key, _ in rows.range(lives, prefix + b"m")]
    return {key: version_in(rows.get(prefix + b"d" + key)) for key in keys}
