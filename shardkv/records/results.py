"""The rows, pages, watch events and descriptions that the blocking and the asyncio view return."""

from typing import NamedTuple

from shardkv.common.types import KeyVersion


class ViewRow[V](NamedTuple):
    """A value with its version, returned by `View.get_row`.

    Attributes:
        value: The decoded value, or None if the key does not exist.
        version: The version to pass as `if_version`, which is 0 if the key does not exist.
    """

    value: V | None
    version: KeyVersion


class ViewPage[V](NamedTuple):
    """One page of a view, returned by `View.list_page`.

    Attributes:
        items: The keys, without the view's prefix, and their decoded values, in order.
        token: The token to pass to `list_page` for the next page, or None if this is the last page.
    """

    items: tuple[tuple[str, V], ...]
    token: str | None

    def __bool__(self) -> bool:
        return bool(self.items or self.token)


class ViewChange[V](NamedTuple):
    """An event of `View.watch`: the latest state of a key that changed.

    Attributes:
        key: The key, without the view's prefix.
        value: The decoded value, or None if the key was deleted or has expired.
        version: The new version, or 0 if the key no longer exists.
    """

    key: str
    value: V | None
    version: KeyVersion

    @property
    def deleted(self) -> bool:
        """Whether the key was deleted or has expired, as opposed to holding the value None."""
        return self.version == 0


class _IndexTuple(NamedTuple):
    fields: tuple[str, ...]
    unique: bool
    state: str


class IndexInfo(_IndexTuple):
    """An index of a view, as `View.indexes` reports it.

    Attributes:
        fields: The indexed fields, in order. The name of a list ends with `[]`.
        unique: Whether no two records may have the same values in them.
        state: `"ready"` if queries can use it. Otherwise it is `"building"` or, while a unique
            index is being checked for duplicates, `"enforced"`. After a loss of writes, a unique
            index is `"suspended"` and then `"rechecking"` instead.
        ignore_case: The fields that ignore case. This is not an item of the tuple.
    """

    ignore_case: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"{super().__repr__()[:-1]}, ignore_case={self.ignore_case!r})"
