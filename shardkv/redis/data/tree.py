"""A copy-on-write B-tree with buffered writes (a B-epsilon tree), which stores large collections.

The root is stored in the collection's own key, and every other node in an immutable *segment*
(`segments.py`). A write does not rewrite the leaf that it affects. It becomes a *pending change*
on the root's reference to the child that leads to that leaf. `tree_flush.py` later moves pending
changes down one level at a time, in batches. Most commits therefore write only the root.

**Invariant.** The content of a child is its segment with its pending changes applied, and
`Child.count` is the number of items in that content. Each change says whether it adds or removes a
key, so the counts, and with them all ranks, are exact without reading any leaf.

Operations that touch many keys descend one level at a time, so that they load all the segments of
a level together. This module performs no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, NamedTuple

type Key = Any
"""Bytes, or a tuple of numbers and bytes. All keys of a tree are comparable with each other."""
type Item = tuple[Key, Any]
"""A key and its value, which is never None."""
type Change = tuple[Any, int]
"""A key's new value, or None to remove it, and the resulting change in the count: 1, 0 or -1."""

RESORT_ABOVE: Final = 32
"""A leaf applies more changes than this by sorting again, instead of one by one."""
TOMBSTONES_MAX: Final = 256
"""A longer range is removed by cutting it out of the tree, instead of with pending changes."""
_LOW: Final = attrgetter("low")


class Leaf:
    """Sorted keys and their values."""

    height: Final = 0

    def __init__(self, keys: Iterable[Key] = (), values: Iterable[Any] = ()) -> None:
        self.keys = list(keys)
        self.values = list(values)

    def __len__(self) -> int:
        return len(self.values)

    def copy(self) -> "Leaf":
        return Leaf(self.keys, self.values)

    def apply(self, changes: Mapping[Key, Change]) -> None:
        keys, values = self.keys, self.values
        if len(changes) > RESORT_ABOVE:
            merged = dict(zip(keys, values, strict=True))
            merged.update({key: value for key, (value, _) in changes.items()})
            self.keys = sorted([key for key, value in merged.items() if value is not None])
            self.values = [merged[key] for key in self.keys]
            return
        for key, (value, _) in changes.items():
            at = bisect_left(keys, key)
            is_present = at < len(keys) and keys[at] == key
            stop = at + 1 if is_present else at
            keys[at:stop], values[at:stop] = ((), ()) if value is None else ((key,), (value,))


class Span(NamedTuple):
    """The part `[start, stop)` of a list segment written by version 0.3.0, which has no keys.

    Its items get consecutive keys, starting with `(first,)`.
    """

    start: int
    stop: int
    first: int


@dataclass(slots=True)
class Child:
    """A branch's reference to a subtree."""

    low: Key
    """The lower bound of the subtree's keys. It is ignored for the first child of a branch."""
    count: int
    size: int
    """The total size of the subtree's segments, in bytes."""
    number: int | None
    """The number of the segment, or None if `node` has yet to be written to a new one."""
    summary: bytes | Span | None
    """For a leaf, the `fingerprint` of each stored key if the keys are hashed, or its `Span`."""
    pending: dict[Key, Change]
    node: "Node | None" = None
    """A private copy of the node, with the pending changes applied, once it has been opened."""

    def copy(self) -> "Child":
        return Child(self.low, self.count, self.size, self.number, self.summary, dict(self.pending))

    def apply(self, changes: Mapping[Key, Change]) -> None:
        pending = self.pending
        for key, (value, delta) in changes.items():
            self.count += delta
            total = delta + pending[key][1] if key in pending else delta
            if value is None and not total:  # The key never reached the segment.
                pending.pop(key, None)
            else:
                pending[key] = (value, total)
        if self.node is not None:
            self.node.apply(changes)


class Branch:
    """Children in key order. All of them have the height `height - 1`."""

    def __init__(self, height: int, children: list[Child]) -> None:
        self.height = height
        self.children = children

    def __len__(self) -> int:
        return sum([child.count for child in self.children])

    def copy(self) -> "Branch":
        return Branch(self.height, [child.copy() for child in self.children])

    def apply(self, changes: Mapping[Key, Change]) -> None:
        for child, keys in self.route(changes):
            child.apply({key: changes[key] for key in keys})

    def index(self, key: Key) -> int:
        """Return the index of the child whose range contains the key."""
        return bisect_right(self.children, key, 1, key=_LOW) - 1

    def route(self, keys: Iterable[Key]) -> list[tuple[Child, list[Key]]]:
        """Group keys by the child whose range contains them."""
        groups: dict[int, list[Key]] = {}
        for key in keys:
            groups.setdefault(self.index(key), []).append(key)
        return [(self.children[at], some) for at, some in groups.items()]

    def overlapping(self, start: int, stop: int) -> Iterator[tuple[Child, int, int]]:
        """Yield each child that has ranks in `[start, stop)`, and those ranks within the child."""
        for child in self.children:
            if stop <= 0:
                return
            count = child.count
            if count and start < count:
                yield child, max(start, 0), min(stop, count)
            start, stop = start - count, stop - count


type Node = Leaf | Branch
type Load = Callable[[Sequence[int], int], Sequence[Node]]
"""Returns the nodes in these segments, which must have this height. They must not be modified."""


def fingerprint(key: bytes) -> bytes:
    """Return two bytes of a hashed key's hash that vary among the keys of one leaf."""
    return key[2:4]


class Tree:
    """A sorted map with access by key and by rank. Exceptions from `load` propagate.

    Args:
        is_hashed: Whether every key starts with a 4-byte hash. A branch then has fingerprints of
            its leaves' keys, so that looking up a missing key rarely reads a leaf.

    Attributes:
        load: Loads segments. It is set while a run of commands uses the tree.
        dropped: The segments that the tree has stopped referring to since it was read.
        has_garbage: Whether it has also dropped segments whose numbers it never read.
    """

    def __init__(self, *, is_hashed: bool = False) -> None:
        self.root: Node = Leaf()
        self.is_hashed = is_hashed
        self.load: Load | None = None
        self.dropped: list[int] = []
        self.has_garbage = False

    def __len__(self) -> int:
        return len(self.root)

    @property
    def children(self) -> Sequence[Child]:
        """The root's children, if it has any."""
        return self.root.children if isinstance(self.root, Branch) else ()

    def find(self, keys: Iterable[Key]) -> dict[Key, Any]:
        """Return the values of those keys that exist, in no particular order."""
        found: dict[Key, Any] = {}
        level, height = [(self.root, keys)], self.root.height
        while height:
            height -= 1
            below = [
                (child, rest)
                for node, some in level
                if isinstance(node, Branch)
                for child, routed in node.route(some)
                if (rest := _unresolved(child, routed, found))
            ]
            unloaded = [child for child, _ in below if child.node is None]
            stored = iter(self._load_nodes(unloaded, height))
            level = [(next(stored) if c.node is None else c.node, rest) for c, rest in below]
        for leaf, some in level:
            assert isinstance(leaf, Leaf)
            for key in some:
                at = bisect_left(leaf.keys, key)
                if at < len(leaf) and leaf.keys[at] == key:
                    found[key] = leaf.values[at]
        return found

    def rank(self, key: Key) -> int:
        """Return the number of keys that are less than this one."""
        node, before = self.root, 0
        while isinstance(node, Branch):
            at = node.index(key)
            before += sum([child.count for child in node.children[:at]])
            child = node.children[at]
            if child.node is None:  # Counting the pending changes is cheaper than applying them.
                before += sum([delta for each, (_, delta) in child.pending.items() if each < key])
                (node,) = self._load_nodes([child], node.height - 1)
            else:
                node = child.node
        return before + bisect_left(node.keys, key)

    def slice(self, start: int, stop: int) -> list[Item]:
        """Return the items with ranks in `[start, stop)`."""
        return self.slices([(start, stop)])

    def slices(self, ranges: Iterable[tuple[int, int]]) -> list[Item]:
        """Return the concatenated items of several ranges of ranks."""
        level = [(self.root, start, stop) for start, stop in ranges if start < stop]
        for height in reversed(range(self.root.height)):
            below = [
                part
                for node, start, stop in level
                if isinstance(node, Branch)
                for part in node.overlapping(start, stop)
            ]
            nodes = self.open([child for child, _, _ in below], height)
            level = [(n, start, stop) for n, (_, start, stop) in zip(nodes, below, strict=True)]
        items: list[Item] = []
        for leaf, start, stop in level:
            assert isinstance(leaf, Leaf)
            items += zip(leaf.keys[start:stop], leaf.values[start:stop], strict=True)
        return items

    def insert(self, items: Iterable[Item]) -> None:
        """Add keys that the caller knows to be missing. This reads no segment."""
        self.root.apply({key: (value, 1) for key, value in items})

    def delete(self, keys: Iterable[Key]) -> None:
        """Remove keys that the caller knows to exist. This reads no segment."""
        self.root.apply(dict.fromkeys(keys, (None, -1)))

    def update(self, items: Mapping[Key, Any]) -> dict[Key, Any]:
        """Add or replace keys, and return the values that were replaced."""
        old = self.find(items)
        self.root.apply({key: (value, int(key not in old)) for key, value in items.items()})
        return old

    def remove(self, start: int, stop: int) -> None:
        """Remove the items with ranks in `[start, stop)`, reading only both ends of the range."""
        if isinstance(self.root, Branch):
            if stop - start <= TOMBSTONES_MAX:
                self.delete([key for key, _ in self.slice(start, stop)])
                return
            self.slices([(start, start + 1), (stop - 1, stop)])  # Open the nodes to be cut.
        self._cut(self.root, start, stop)
        if not self.children and self.root.height:
            self.root = Leaf()

    def _cut(self, node: Node, start: int, stop: int) -> None:
        if isinstance(node, Leaf):
            del node.keys[start:stop], node.values[start:stop]
            return
        for child, first, last in node.overlapping(start, stop):
            self.drop_segment(child)
            child.count -= last - first
            if child.count:
                assert child.node is not None, "a node at an end of the range is open"
                self._cut(child.node, first, last)
            elif node.height > 1:
                self.has_garbage = True
        node.children = [c for c in node.children if c.count or c.number is not None]

    def open(self, children: Sequence[Child], height: int) -> list[Node]:
        """Return the children's current nodes, which then follow every change to the tree."""
        closed = [child for child in children if child.node is None]
        for child, stored in zip(closed, self._load_nodes(closed, height), strict=True):
            if child.node is None:  # A child may be listed twice.
                child.node = stored.copy()
                child.node.apply(child.pending)
        return [child.node for child in children if child.node is not None]

    def drop_segment(self, child: Child) -> None:
        """Detach a child from its segment, because the child is being rewritten or removed."""
        if child.number is not None:
            self.dropped.append(child.number)
            child.number = None

    def release(self) -> None:
        """End a run, so that a cached tree holds only what is stored in its root."""
        self.load = None
        self.dropped = []
        self.has_garbage = False
        for child in self.children:
            if child.number is not None:
                child.node = None

    def _load_nodes(self, children: Sequence[Child], height: int) -> list[Node]:
        if not children:
            return []
        assert self.load is not None, "a tree with segments is only used during a run"
        nodes = list(self.load([c.number for c in children if c.number is not None], height))
        for at, (child, node) in enumerate(zip(children, nodes, strict=True)):
            if isinstance(span := child.summary, Span) and isinstance(node, Leaf):
                values = node.values[span.start : span.stop]
                nodes[at] = Leaf([(span.first + n,) for n in range(len(values))], values)
        return nodes


def _unresolved(child: Child, keys: list[Key], found: dict[Key, Any]) -> list[Key]:
    """Add the keys with a pending value to `found`, and return those that may be in the child."""
    if child.node is not None:
        return keys
    rest = []
    for key in keys:
        if key in child.pending:
            if (value := child.pending[key][0]) is not None:
                found[key] = value
        elif not isinstance(child.summary, bytes) or fingerprint(key) in child.summary:
            rest.append(key)
    return rest
