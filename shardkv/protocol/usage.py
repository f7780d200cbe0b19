"""Messages of the RPCs that report sizes and traffic, in the encoding of `admin.py`.

`usage.scan` is one bounded step of a size scan. The replica reads the requested shards in order
until its budget is spent, and returns totals but no values. It keeps no state between steps. The
cursor is one key per shard, so any replica of the group that has the shard can continue the scan.

`usage.hot` returns the traffic that one node has served recently (`server/traffic_sampler.py`).
"""

from typing import Final, NamedTuple

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.errors import InvalidArgument

SCAN: Final = "usage.scan"
HOT: Final = "usage.hot"

LIMIT_DEFAULT: Final = 10
LIMIT_MAX: Final = 100
"""Maximum number of prefixes or keys in each list of a report."""
DEPTH_MAX: Final = 32
DELIMITER_BYTES_MAX: Final = 16
STEP_SHARDS_MAX: Final = 64
"""Maximum number of shards in one step, each of which costs a seek."""
RATE_SCALE: Final = 1000
"""Rates are sent as operations per this many seconds, because messages hold only integers."""


class ScanOptions(NamedTuple):
    """Which keys a scan covers and how it groups them. See `AsyncStore.usage`."""

    prefix: bytes
    delimiter: bytes
    depth: int
    limit: int


class ScanRequest(NamedTuple):
    gid: int
    config_number: int
    options: ScanOptions
    cursors: tuple[tuple[int, bytes], ...]
    """Each shard, and the key to continue after, which is empty at the start."""


class ShardScanResult(NamedTuple):
    """What one step found in one shard."""

    keys: int = 0
    size: int = 0
    """The size of the keys and their values, without `file_size`."""
    file_size: int = 0
    """The size of the files whose content is stored in chunks, and thus in other shards."""
    after: bytes = b""
    """The key to continue after, or empty if the shard is finished."""
    refusal: tuple[int, ...] = ()
    """The code and details of an `Answer` if the shard is not served here."""


class ScanReply(NamedTuple):
    shards: tuple[ShardScanResult, ...] = ()
    """The results for the first cursors. It is empty if this replica cannot serve reads now."""
    prefixes: tuple[tuple[bytes, int, int], ...] = ()
    """Every prefix that the step saw, with its number of keys and their size."""
    largest: tuple[tuple[bytes, int], ...] = ()


class HotRequest(NamedTuple):
    prefix: bytes
    limit: int
    """The number of keys in each list. With 0, the reply names no keys and needs no permission."""


class HotReply(NamedTuple):
    shards: tuple[tuple[int, int, int], ...]
    """Each active shard, with its read rate and its write rate."""
    read_keys: tuple[tuple[bytes, int], ...]
    written_keys: tuple[tuple[bytes, int], ...]


def check_selection(prefix: bytes, limit: int) -> None:
    """Raise `InvalidArgument` if the prefix or limit of a report is out of range."""
    if len(prefix) > KEY_BYTES_MAX:
        raise InvalidArgument(f"prefix must be at most {KEY_BYTES_MAX} bytes, not {len(prefix)}")
    _check_range("limit", limit, LIMIT_MAX)


def check_options(options: ScanOptions) -> None:
    """Raise `InvalidArgument` if an option of a scan is out of range."""
    check_selection(options.prefix, options.limit)
    _check_range("depth", options.depth, DEPTH_MAX)
    if not 1 <= len(options.delimiter) <= DELIMITER_BYTES_MAX:
        raise InvalidArgument(
            f"delimiter must be 1 to {DELIMITER_BYTES_MAX} bytes, not {len(options.delimiter)}"
        )


def _check_range(name: str, value: object, maximum: int) -> None:
    if type(value) is not int or not 0 <= value <= maximum:
        raise InvalidArgument(f"{name} must be an integer from 0 to {maximum}, not {value!r:.40}")
