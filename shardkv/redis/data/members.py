"""The members of a hash, set or sorted set, and the value that each has.

A small collection keeps them in a dictionary, in insertion order like a small Redis hash. A
segmented one keeps them in a tree, ordered by their CRC-32. A `SCAN` cursor is a position in that
order, so it stays valid on every gateway however the collection changes.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final
from zlib import crc32

from shardkv.redis.data.tree import Item, Tree

HASH_BYTES: Final = 4
HASHES: Final = 2 ** (8 * HASH_BYTES)


class Members[V]:
    """A map from members to values. Prefer the methods that take many members, which read less."""

    def __init__(self) -> None:
        self.tree = Tree(is_hashed=True)
        self._inline: dict[bytes, V] | None = {}

    def move_to_tree(self) -> None:
        if self._inline is not None:
            items = [(_hashed_key(member), value) for member, value in self._inline.items()]
            self.tree.insert(items)
            self._inline = None

    def __len__(self) -> int:
        return len(self.tree if self._inline is None else self._inline)

    def __contains__(self, member: bytes) -> bool:
        return self.get(member) is not None

    def __getitem__(self, member: bytes) -> V:
        return self.find((member,))[member]

    def get(self, member: bytes) -> V | None:
        return (self.find((member,)) if self._inline is None else self._inline).get(member)

    def find(self, members: Iterable[bytes]) -> dict[bytes, V]:
        """Return those of the members that exist, in no particular order."""
        inline = self._inline
        if inline is not None:
            return {member: inline[member] for member in members if member in inline}
        found = self.tree.find([_hashed_key(member) for member in members])
        return dict(_strip_hashes(found.items()))

    def all(self) -> Mapping[bytes, V]:
        """Return every member. This reads the whole collection."""
        if self._inline is not None:
            return self._inline
        return dict(_strip_hashes(self.tree.slice(0, len(self))))

    def at(self, positions: Sequence[int]) -> list[tuple[bytes, V]]:
        """Return the members at these positions of `all()`."""
        if self._inline is None and len(positions) < len(self) // 16:
            return _strip_hashes(self.tree.slices([(at, at + 1) for at in positions]))
        items = list(self.all().items())
        return [items[at] for at in positions]

    def scan(self, cursor: int, count: int) -> tuple[int, list[tuple[bytes, V]]]:
        """Return the next cursor, or 0 at the end, and about `count` members from `cursor` on.

        As in Redis, a small collection is returned whole.
        """
        if self._inline is not None:
            return 0, list(self._inline.items())
        start = self._position(cursor % HASHES)
        items = self.tree.slice(start, start + count)
        if start + count >= len(self):
            return 0, _strip_hashes(items)
        # A cursor cannot point between members that have the same hash.
        following = int.from_bytes(items[-1][0][:HASH_BYTES]) + 1
        items += self.tree.slice(start + count, self._position(following))
        return following % HASHES, _strip_hashes(items)

    def _position(self, hashed: int) -> int:
        return self.tree.rank(hashed.to_bytes(HASH_BYTES)) if hashed < HASHES else len(self)

    def update(self, new: Mapping[bytes, V]) -> dict[bytes, V]:
        """Add or replace members, and return the values that were replaced."""
        if self._inline is None:
            old = self.tree.update({_hashed_key(member): value for member, value in new.items()})
            return dict(_strip_hashes(old.items()))
        replaced = self.find(new) if self._inline else {}
        self._inline.update(new)
        return replaced

    def remove(self, members: Iterable[bytes]) -> None:
        """Remove members that the caller knows to exist."""
        if self._inline is None:
            self.tree.delete(map(_hashed_key, members))
            return
        for member in members:
            del self._inline[member]


def _hashed_key(member: bytes) -> bytes:
    return crc32(member).to_bytes(HASH_BYTES) + member


def _strip_hashes(items: Iterable[Item]) -> list[Item]:
    return [(key[HASH_BYTES:], value) for key, value in items]
