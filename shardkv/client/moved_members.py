"""Keeps the undocumented members of earlier releases working on `AsyncStore`, but out of sight.

They are added at run time, so type checkers and the API reference do not see them, and `dir` leaves
them out. They are descriptors because, on Python 3.11, a `__getattr__` method would slow down every
attribute access of the class, including those in `get` and `put`.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final

MOVED: Final = {
    "at_one_node": "hints.request",
    "check_cluster": "check_cluster",
    "clock": "clock",
    "closes_with": "set_close_callback",
    "compacts_with": "set_compactor",
    "config": "config",
    "engine": "engine",
    "engine_for": "engine_for",
    "get_ttl": "get_ttl",
    "list_for_export": "list_for_export",
    "near_row_of": "read_stale_row",
    "queue_status": "queue_status",
    "read_locked": "read_locked",
    "remember": "hints.record_write",
    "renew_ttls": "renew_ttls",
    "retry_policy": "retry_policy",
    "rng": "rng",
    "row_of": "read_row",
    "set_hint_node": "hints.use_node",
    "set_ttls": "set_ttls",
    "shard_of": "shard_of",
    "start_get": "start_get",
    "start_get_ttl": "start_get_ttl",
    "start_put": "start_put",
    "turns": "key_queues",
    "watches_reads": "hints.tracks_reads",
    "write_or_keep": "write_with_handoff",
}
"""The undocumented members that `AsyncStore` had in 0.5.0, and their paths in `ClientInternals`."""


class _MovedMember:
    """Forwards one name to the client's `ClientInternals`."""

    def __init__(self, path: str) -> None:
        self._find = attrgetter(f"_internals.{path}")

    def __get__(self, client: object, owner: type | None = None) -> object:
        return self if client is None else self._find(client)

    def __call__(self, client: object, /, *args: object, **kwargs: object) -> object:
        """Support a call through the class, such as `Store.row_of(kv, key)`."""
        return self._find(client)(*args, **kwargs)


class WithMovedMembers(type):
    """The metaclass of `AsyncStore`, which adds the moved members and hides them from `dir`."""

    def __init__(cls, name: str, bases: tuple[type, ...], members: dict[str, Any]) -> None:
        super().__init__(name, bases, members)
        if not bases:  # Subclasses inherit the members, and may override them.
            for old, path in MOVED.items():
                setattr(cls, old, _MovedMember(path))

    def __dir__(cls) -> Iterable[str]:
        return without_moved(super().__dir__())


def without_moved(names: Iterable[str]) -> list[str]:
    return [name for name in names if name not in MOVED]
