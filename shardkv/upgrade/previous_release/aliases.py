"""All RPC names that only 0.9.0 calls."""

from collections.abc import Collection, Mapping
from typing import Final

from shardkv.upgrade.previous_release import controller, kv, listings, monitoring

ALIASES: Final[Mapping[str, str]] = {
    **controller.ALIASES,
    **kv.ALIASES,
    **listings.ALIASES,
    **monitoring.ALIASES,
}
"""The current method for each old name, whose access rule the old name shares."""


def with_aliases(methods: Collection[str]) -> list[str]:
    """Return these methods and their old names."""
    return [*methods, *(old for old, method in ALIASES.items() if method in methods)]


def encoding_of(method: str) -> str:
    """Return the method whose decoder reads this request. Each old listing has its own decoder."""
    return kv.ALIASES.get(method, method)
