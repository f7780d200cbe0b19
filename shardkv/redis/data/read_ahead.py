"""Guesses the leaves that a long run of commands will need, so that it is rerun only a few times.

Thousands of pops in one `MULTI` all stop at the same missing leaf, and the next run would get only
one leaf further. The number of commands that stopped at a leaf tells how far they will go.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from shardkv.common.limits import MIB
from shardkv.redis.data.tree import Branch, Node

BYTES_MAX: Final = 2 * MIB
"""Maximum size of the leaves that are guessed for one missing leaf."""


def leaves_ahead(node: Node, misses: Mapping[int, int]) -> Iterator[int]:
    """Yield the segments nearest to each missing leaf, until they hold one item for each miss.

    Args:
        node: The root of a tree. Only its open nodes are searched.
        misses: How many commands needed each missing segment.
    """
    if not isinstance(node, Branch):
        return
    children = node.children
    for at, child in enumerate(children):
        if child.node is not None:
            yield from leaves_ahead(child.node, misses)
        elif node.height == 1 and child.number is not None:
            wanted, size = misses.get(child.number, 0) - child.count, 0
            if wanted <= 0:
                continue
            for _, other in sorted(enumerate(children), key=lambda pair: abs(pair[0] - at))[1:]:
                if other.node is None and other.number is not None:
                    if wanted <= 0 or (size := size + other.size) > BYTES_MAX:
                        break
                    wanted -= other.count
                    yield other.number
