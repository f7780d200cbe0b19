"""Flushing a tree before a commit, so that its root stays small.

A flush has two phases. The first descends from the root, and opens the children that must be
rewritten because they have the most pending changes. It is the only phase that loads segments. The
second ascends, joins adjacent rewritten children, and splits them into new segments of even size.

A segment is never modified, so a reader that holds an older root sees a consistent older tree, or
finds that a segment is gone. This module performs no I/O.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Final

from msgpack import Packer, packb

from shardkv.common.limits import KIB, VALUE_BYTES_MAX
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.segments import encode_segment
from shardkv.redis.data.tree import Branch, Child, Key, Leaf, Node, Tree, fingerprint
from shardkv.redis.data.values import HEAD_BYTES_MAX

ROOT_BYTES: Final = 4 * KIB
"""Maximum size of a root's items or pending changes. Every commit rewrites the root."""
ROOT_CHILDREN: Final = 8
ROOT_SEPARATOR_BYTES: Final = 64 * KIB
"""Maximum total size of a root's separators, unless it has only two."""
SHARED_PREFIX_BYTES: Final = 220 * KIB
"""Keys can always share a prefix of this length, because no node gets more than four such bounds.

A separator is as long as the prefix that its two neighboring keys share.
"""
LEAF_BYTES: Final = 16 * KIB
LEAF_ITEMS: Final = 256
BRANCH_BYTES: Final = 128 * KIB
BRANCH_CHILDREN: Final = 64
BRANCH_PENDING_BYTES: Final = 32 * KIB
"""Maximum size of the pending changes of all children of a branch."""
CHILD_PENDING_BYTES: Final = 8 * KIB
"""Maximum size of one child's pending changes, which are applied whenever it is opened."""
PREFIX_TOO_LONG: Final = (
    "ERR value too long: its index is full, because members or consumer names share a prefix of "
    f"more than {SHARED_PREFIX_BYTES // KIB} KiB; put the part that differs first"
)

Store = Callable[[bytes], int]
"""Adds a segment with this content to the commit, and returns its number."""


def flush(tree: Tree, store: Store) -> None:
    """Move whatever does not fit into the root to new segments.

    Raises:
        ErrorReply: A branch is too long, because keys share more than `SHARED_PREFIX_BYTES`.
    """
    _open_heaviest(tree)
    root = tree.root
    while isinstance(root, Branch) and len(live := [c for c in root.children if c.count]) <= 1:
        if not live:
            root = Leaf()
        elif (
            live[0].number is None
            and live[0].node is not None
            and _root_fill_ratio(live[0].node) < 0.5
        ):
            root = live[0].node
        else:
            break
    writer = _Writer(store, tree.is_hashed)
    writer.write_children(root)
    while _root_fill_ratio(root) > 1:
        root = Branch(root.height + 1, writer.split(root, None))
    if isinstance(root, Branch) and _bounds_bytes(root) > HEAD_BYTES_MAX:
        raise ErrorReply(PREFIX_TOO_LONG)
    tree.root = root


class TreeBuilder:
    """Writes a new tree from its items in ascending order, and keeps none of them in memory."""

    def __init__(self, store: Store, is_hashed: bool) -> None:
        self._store = store
        self._tree = Tree(is_hashed=is_hashed)
        self._children: list[Child] = []
        self._last: Key = None

    def extend(self, leaves: Sequence[Leaf]) -> None:
        keys = [key for leaf in leaves for key in leaf.keys]
        if keys:
            joined = Leaf(keys, [value for leaf in leaves for value in leaf.values])
            low = _separator(self._last, keys[0]) if self._children else None
            self._children += _Writer(self._store, self._tree.is_hashed).split(joined, low)
            self._last = keys[-1]

    def finish(self) -> Node:
        """Write the branches, and return the root."""
        self._tree.root = Branch(1, self._children)
        flush(self._tree, self._store)
        return self._tree.root


def _open_heaviest(tree: Tree) -> None:
    """Open the children to be rewritten, and detach them from their segments."""
    level = [tree.root] if isinstance(tree.root, Branch) else []
    budget = ROOT_BYTES
    while level:
        height = level[0].height - 1
        chosen = [child for branch in level for child in _children_to_rewrite(branch, budget)]
        # An empty leaf is dropped without being read.
        nodes = tree.open([child for child in chosen if child.count or height], height)
        for child in chosen:
            tree.drop_segment(child)
        neighbors = [child for branch in level for child in _merge_neighbors(branch)]
        tree.open(neighbors, height)
        for child in neighbors:
            if child.number is not None and child.node is not None:  # It may be listed twice.
                nodes.append(child.node)
                tree.drop_segment(child)
        level = [node for node in nodes if isinstance(node, Branch)]
        budget = BRANCH_PENDING_BYTES


def _children_to_rewrite(branch: Branch, budget: int) -> Iterator[Child]:
    """Yield the children to rewrite, so that the others' pending changes fit into the budget."""
    weighed = []
    for child in branch.children:
        removed = -sum([delta for _, delta in child.pending.values()])
        if child.number is None or removed >= child.count:  # At least half of it is garbage.
            yield child
        elif child.pending:
            weighed.append((len(packb(child.pending)), child))
    for weight, child in sorted(weighed, key=lambda pair: pair[0]):
        budget -= weight
        if budget < 0 or weight > CHILD_PENDING_BYTES:
            yield child


def _merge_neighbors(branch: Branch) -> Iterator[Child]:
    """Yield a neighbor of each rewritten child that is less than a quarter full."""
    live = [child for child in branch.children if child.count]
    for at, child in enumerate(live if len(live) > 1 else ()):
        if child.number is None and child.node is not None and _fill_ratio(child.node) < 0.25:
            yield live[at - 1 if at else 1]


def _fill_ratio(node: Node) -> float:
    """Return the node's size as a fraction of a full segment."""
    if isinstance(node, Branch):
        return len(node.children) / BRANCH_CHILDREN
    if len(node) > LEAF_ITEMS:
        return len(node) / LEAF_ITEMS
    return max(len(node) / LEAF_ITEMS, len(packb((node.keys, node.values))) / LEAF_BYTES)


def _root_fill_ratio(node: Node) -> float:
    """Return the node's size as a fraction of a full root."""
    if isinstance(node, Branch):
        count = len(node.children)
        # Two separators of any length fit under the cap, so that splitting makes progress.
        fill = min(_bounds_bytes(node) / ROOT_SEPARATOR_BYTES, (count - 1) / 2)
        return max(count / ROOT_CHILDREN, fill)
    return _fill_ratio(node) * LEAF_BYTES / ROOT_BYTES


def _bounds_bytes(branch: Branch) -> int:
    return len(packb([child.low for child in branch.children]))


class _Writer:
    """The second phase of a flush."""

    def __init__(self, store: Store, is_hashed: bool) -> None:
        self._store = store
        self._is_hashed = is_hashed

    def write_children(self, node: Node) -> None:
        """Replace the node's detached children with children in new segments."""
        if isinstance(node, Leaf):
            return
        live = [child for child in node.children if child.count]
        node.children = []
        for is_detached, group in groupby(live, lambda child: child.number is None):
            run = list(group)
            if is_detached:
                joined = _join(run)
                self.write_children(joined)
                run = self.split(joined, run[0].low)
            node.children += run

    def split(self, node: Node, low: Key) -> list[Child]:
        """Write a node whose children are all stored to one or more segments."""
        pack = Packer().pack  # Unlike `packb`, this allocates its buffer only once.
        if isinstance(node, Branch):
            # The weights are capped so that every level has fewer nodes than the one below it.
            weights = [
                min(len(pack((c.low, c.pending, c.summary))) / BRANCH_BYTES, 1 / 4)
                for c in node.children
            ]
            return [
                self._write_node(
                    Branch(node.height, node.children[start:stop]),
                    node.children[start].low if start else low,
                )
                for start, stop in _split_evenly(weights, 1 / BRANCH_CHILDREN)
            ]
        if _fill_ratio(node) <= 1:
            return [self._write_node(node, low)]
        keys, values = node.keys, node.values
        weights = [len(pack(item)) / LEAF_BYTES for item in zip(keys, values, strict=True)]
        return [
            self._write_node(
                Leaf(keys[start:stop], values[start:stop]),
                _separator(keys[start - 1], keys[start]) if start else low,
            )
            for start, stop in _split_evenly(weights, 1 / LEAF_ITEMS)
        ]

    def _write_node(self, node: Node, low: Key) -> Child:
        if isinstance(node, Branch) and _bounds_bytes(node) > VALUE_BYTES_MAX:
            raise ErrorReply(PREFIX_TOO_LONG)
        data = encode_segment(node)
        size, summary = len(data), None
        if isinstance(node, Branch):
            size += sum([child.size for child in node.children])
        elif self._is_hashed:
            summary = b"".join(map(fingerprint, node.keys))
        return Child(low, len(node), size, self._store(data), summary, {})


def _join(run: Sequence[Child]) -> Node:
    """Concatenate the open nodes of adjacent children."""
    joined = run[0].node
    assert joined is not None, "a detached child is open"
    for child in run[1:]:
        if isinstance(joined, Leaf) and isinstance(child.node, Leaf):
            joined.keys += child.node.keys
            joined.values += child.node.values
        else:
            assert isinstance(joined, Branch) and isinstance(child.node, Branch)
            child.node.children[0].low = child.low  # It was ignored until now.
            joined.children += child.node.children
    return joined


def _split_evenly(weights: Sequence[float], min_weight: float) -> Iterator[tuple[int, int]]:
    """Split items into ranges of similar total weight, at most 1 unless one item weighs more.

    Args:
        min_weight: The minimum weight of an item.
    """
    weights = [max(weight, min_weight) for weight in weights]
    total = sum(weights)
    target = total / (int(total) + 1)
    start, taken = 0, 0.0
    for at, weight in enumerate(weights):
        if at > start and (taken >= target or taken + weight > 1):
            yield start, at
            start, taken = at, 0.0
        taken += weight
    yield start, len(weights)


def _separator(left: Key, right: Key) -> Key:
    """Return a short key that is greater than `left` and at most `right`."""
    if not isinstance(right, bytes | tuple):
        return right
    at = next((n for n, (a, b) in enumerate(zip(left, right, strict=False)) if a != b), len(left))
    if isinstance(right, bytes) or at == len(left):
        return right[: at + 1]
    return (*right[:at], _separator(left[at], right[at]))
