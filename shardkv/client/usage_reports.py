"""The results of `Store.usage` and `Store.hot`, and their JSON form for HTTP and the CLI."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple


class PrefixUsage(NamedTuple):
    """The number and total size in bytes of the keys that are grouped under one prefix."""

    prefix: bytes
    keys: int
    size: int


class ShardUsage(NamedTuple):
    """The number and total size in bytes of a shard's keys, without the chunks of files."""

    shard: int
    keys: int
    size: int


class KeyUsage(NamedTuple):
    """A key, and the size in bytes of the key plus its value or file content."""

    key: bytes
    size: int


class UsageReport(NamedTuple):
    """The sizes of the keys under a prefix, returned by `Store.usage`.

    Attributes:
        keys: The number of keys. A file counts as one key.
        size: The total size of the keys, values and files in bytes, for one replica.
        prefixes: The largest prefixes, largest first. Each key belongs to only one of them.
        largest: The largest keys, largest first.
        shards: Every shard, in order.
        chunk_size: The part of `size` that is stored in the chunks of files. Chunks are spread over
            all shards, so they are not included in `shards`.
        prefix_error: 0 if `prefixes` is exact, which it is for up to 10,000 distinct prefixes.
            Otherwise, each size in `prefixes` may be too low by up to this many bytes, and its
            number of keys may be too low as well. The other attributes are always exact.
    """

    keys: int
    size: int
    prefixes: tuple[PrefixUsage, ...]
    largest: tuple[KeyUsage, ...]
    shards: tuple[ShardUsage, ...]
    chunk_size: int
    prefix_error: int


class HotShard(NamedTuple):
    """A shard's estimated reads and writes per second."""

    shard: int
    reads: float
    writes: float


class HotKey(NamedTuple):
    """A key, and its estimated reads or writes per second."""

    key: bytes
    rate: float


class HotReport(NamedTuple):
    """The traffic of about the last 10 seconds, returned by `Store.hot`.

    Attributes:
        shards: Every shard that has traffic, busiest first, regardless of the prefix.
        read_keys: The most frequently read keys, busiest first.
        written_keys: The most frequently written keys, busiest first.
        missing: The nodes whose traffic is not included, each with the reason.
    """

    shards: tuple[HotShard, ...]
    read_keys: tuple[HotKey, ...]
    written_keys: tuple[HotKey, ...]
    missing: Mapping[str, str]


BytesField = Callable[[str, bytes], dict[str, str]]
"""Returns the JSON field for a name and binary data."""


def usage_document(report: UsageReport, field: BytesField) -> dict[str, Any]:
    return {
        **report._asdict(),
        "prefixes": [
            {**field("prefix", prefix), "keys": keys, "size": size}
            for prefix, keys, size in report.prefixes
        ],
        "largest": [{**field("key", key), "size": size} for key, size in report.largest],
        "shards": [shard._asdict() for shard in report.shards],
    }


def hot_document(report: HotReport, field: BytesField) -> dict[str, Any]:
    return {
        "shards": [shard._asdict() for shard in report.shards],
        "read_keys": [{**field("key", key), "rate": rate} for key, rate in report.read_keys],
        "written_keys": [{**field("key", key), "rate": rate} for key, rate in report.written_keys],
        "missing": dict(report.missing),
    }
