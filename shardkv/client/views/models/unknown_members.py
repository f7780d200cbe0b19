"""Keeps the members of a record that a model does not know. This performs no I/O.

During a rolling deployment, an older model rewrites records that a newer one has written. Three
texts show what it would erase: the *stored* record, the *known* one, which is the stored one after
the model has read and written it, and the *new* one. A member that is stored but not known is
copied into the new record, byte for byte.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Container, Set
from typing import Any, Final

import msgspec
from msgspec import Raw

_EMPTY: Final = Raw(b"{}")
_decode: Final = msgspec.json.Decoder(dict[str, Raw] | list[Raw] | str | float | bool | None).decode


def keep_unknown(
    stored: bytes, known: bytes, new: bytes, aliases: Set[str], reads_back: Callable[[bytes], bool]
) -> bytes:
    """Return the new record with the unknown members of the stored one.

    Args:
        aliases: Names that the model has read, and now stores under other names.
        reads_back: Returns whether a text still reads as the new record.
    """

    def merge(dropped: Container[str]) -> tuple[bytes, set[str]]:
        merger = _Merger(dropped)
        return bytes(merger.merge(Raw(stored), Raw(known), Raw(new))), set(merger.kept)

    merged, names = merge(aliases)
    if not names or reads_back(merged):
        return merged if names else new
    # A validator reads some of them, for example to convert an older form of the record.
    used = {name for name in names if not reads_back(merge(aliases | (names - {name}))[0])}
    merged, _ = merge(aliases | used)
    return merged if reads_back(merged) else new


class _Merger:
    def __init__(self, dropped: Container[str]) -> None:
        self._dropped = dropped
        self.kept: list[str] = []

    def merge(self, stored: Raw, known: Raw, new: Raw) -> Raw:
        if stored == known:
            return new
        before, seen, after = _decode(stored), _decode(known), _decode(new)
        if type(before) is type(seen) is type(after) is dict:
            for name, member in before.items():
                if name in after:
                    after[name] = self.merge(member, seen.get(name, _EMPTY), after[name])
                elif name not in seen and name not in self._dropped:
                    after[name] = member
                    self.kept.append(name)
        elif type(before) is type(seen) is type(after) is list and len(before) == len(seen):
            after = self._merge_items(_in_the_order_of(seen, before), seen, after)
        else:
            return new
        return Raw(msgspec.json.encode(after))

    def _merge_items(self, before: list[Raw], seen: list[Raw], after: list[Raw]) -> list[Raw]:
        """Items have no names. An unchanged one may have moved, but a changed one must not."""
        is_in_place = len(seen) == len(after)
        sources = {at: at for at, item in enumerate(after) if is_in_place and item == seen[at]}
        unused = defaultdict[bytes, deque[int]](deque)
        for at, item in enumerate(seen):
            if at not in sources:
                unused[bytes(item)].append(at)
        for at, item in enumerate(after):
            if at not in sources and (positions := unused[bytes(item)]):
                sources[at] = positions.popleft()
        left = {at for positions in unused.values() for at in positions}
        changed = set(range(len(after))) - sources.keys()
        if is_in_place and changed == left and (len(left) <= 1 or _is_edited(seen, after, left)):
            sources |= {at: at for at in left}
        elif changed:
            lost = _Merger(self._dropped)
            for at in left:
                lost.merge(before[at], seen[at], seen[at])
            if lost.kept:
                raise ValueError(
                    f"items of a list have the member {lost.kept[0]!r}, which the model does not "
                    "know, and it is unclear which of the changed items should keep it"
                )
        return [
            self.merge(before[sources[at]], seen[sources[at]], item) if at in sources else item
            for at, item in enumerate(after)
        ]


def _is_edited(seen: list[Raw], after: list[Raw], changed: Set[int]) -> bool:
    """Return whether some member, such as an ID, shows that the changed items have not moved."""
    old, new = ([_scalars(items[at]) for at in changed] for items in (seen, after))
    columns = (
        ([each.get(name) for each in old], [each.get(name) for each in new]) for name in old[0]
    )
    return any(first == second and len(set(first)) == len(first) for first, second in columns)


def _in_the_order_of(seen: list[Raw], before: list[Raw]) -> list[Raw]:
    """Return the stored items in the order of the known ones, which differs in a set."""
    old, new = [*map(_scalars, before)], [*map(_scalars, seen)]
    names = [name for name in (new[0] if new else ()) if all(name in each for each in old + new)]
    items = defaultdict[Any, deque[Raw]](deque)
    for scalars, item in zip(old, before, strict=True):
        items[tuple(map(scalars.get, names))].append(item)
    found = [items[tuple(map(scalars.get, names))] for scalars in new]
    ordered = [each.popleft() for each in found if each]
    return ordered if len(ordered) == len(before) else before


def _scalars(item: Raw) -> dict[str, bytes]:
    members = _decode(item)
    texts = {name: bytes(each) for name, each in members.items()} if type(members) is dict else {}
    return {name: text for name, text in texts.items() if not text.startswith((b"{", b"["))}
