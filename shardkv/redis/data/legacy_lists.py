"""Reading the long lists of version 0.3.0, whose segments become the leaves of a tree.

No segment is read or rewritten here. The first write to the list stores it in the current format,
and keeps its segments.
"""

from collections.abc import Sequence
from typing import Final

from shardkv.common.limits import KIB
from shardkv.protocol.redis_legacy_lists import Parts, SegmentRange, part_size
from shardkv.redis.data.lists import List
from shardkv.redis.data.structures import Effect, check_bytes
from shardkv.redis.data.tree import Branch, Child, Leaf, Span

SEGMENT_BYTES: Final = 24 * KIB
"""The typical size of a segment, which the old format does not record."""


def decode_list(effects: Sequence[Effect]) -> List:
    """Replay the effects of a long list. Raise one of `DECODE_ERRORS` if they are malformed."""
    value, parts = List(), Parts()
    for verb, *args in effects:
        if verb == "LHOME":
            home, owner, _ = args
            check_bytes((home, owner))
            value.move_to_segments(home, owner)
        else:
            parts.replay(verb, args)
    children, first = [], 0
    for part in parts.parts:
        child = Child((first,), part_size(part), 0, None, None, {})
        if isinstance(part, SegmentRange):
            child.size, child.number = SEGMENT_BYTES, part.number
            child.summary = Span(part.indexes.start, part.indexes.stop, first)
        else:
            child.node = Leaf([(first + n,) for n in range(len(part))], part)
        children.append(child)
        first += child.count
    value.trees[0].root = Branch(1, children) if children else Leaf()
    value.verbs["LENDS"](value, (0, first))
    return value
