"""The keys that a listing or count selects, from its prefix, bounds and delimiter."""

from itertools import takewhile
from typing import NamedTuple

from shardkv.client.engine.arguments import to_bytes
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.files import HIDDEN, HIDDEN_END
from shardkv.protocol.ranges import BOUND_BYTES_MAX, WHOLE_PREFIX, Bounds, prefix_end


class Selection(NamedTuple):
    """A prefix and the bounds within it."""

    prefix: bytes
    bounds: Bounds

    @property
    def scope(self) -> bytes:
        """The prefix that the servers are asked for, which decides the permission and the shards.

        It is the longest prefix of all keys in the range. For example, the range from `web/a` to
        `web/m` needs only the permission for `web/`.
        """
        bounds = self.bounds
        if not bounds.start and bounds.end is None:
            return self.prefix
        start, end, *_ = bounds.intersect(self.prefix, prefix_end(self.prefix))
        if end is None:
            shared = start[: len(start) - len(start.lstrip(b"\xff"))]
        else:
            equal = takewhile(lambda pair: pair[0] == pair[1], zip(start, end, strict=False))
            shared = bytes([byte for byte, _ in equal])
            # The range from `web/a` to `web0` also lies within `web/`.
            longer, rest = start[: len(shared) + 1], start[len(shared) + 1 :]
            if prefix_end(longer) == end:
                shared = longer + rest[: len(rest) - len(rest.lstrip(b"\xff"))]
        return shared[:KEY_BYTES_MAX] if shared.startswith(self.prefix) else self.prefix

    def segments(self, after: bytes | None = None) -> list[Bounds]:
        """Return the non-empty ranges to read after a cursor, in the order of the listing.

        They exclude the internal keys, unless the prefix selects those explicitly.
        """
        bounds = self.bounds.intersect(self.prefix, prefix_end(self.prefix))
        if after is not None and after.startswith(self.prefix):
            bounds = bounds.after_cursor(after)
        elif after is not None:  # A delimiter in a cursor outside the prefix has no meaning.
            bounds = (
                bounds.intersect(b"", after) if bounds.reverse else bounds.intersect(after, None)
            )
        found = [bounds]
        if HIDDEN.startswith(self.prefix) and self.prefix != HIDDEN:
            found = [bounds.intersect(b"", HIDDEN), bounds.intersect(HIDDEN_END + b"\0", None)]
        return [each for each in found[:: -1 if bounds.reverse else 1] if not each.is_empty]


def select(
    prefix: bytes | str,
    start: bytes | str | None = None,
    end: bytes | str | None = None,
    reverse: bool = False,
    delimiter: bytes | str | None = None,
) -> Selection:
    """Validate the arguments of a listing or count. Raise `InvalidArgument` if one is invalid."""
    begin = bounded_bytes(prefix, "prefix", KEY_BYTES_MAX)
    if start is None and end is None and reverse is False and delimiter is None:
        return Selection(begin, WHOLE_PREFIX)
    if type(reverse) is not bool:
        raise InvalidArgument(f"reverse must be True or False, not {reverse!r:.40}")
    separator = b"" if delimiter is None else bounded_bytes(delimiter, "delimiter", KEY_BYTES_MAX)
    if delimiter is not None and not separator:
        raise InvalidArgument("delimiter must not be empty; omit it to list every key")
    bounds = Bounds(
        b"" if start is None else bounded_bytes(start, "start", BOUND_BYTES_MAX),
        None if end is None else bounded_bytes(end, "end", BOUND_BYTES_MAX),
        reverse,
        separator,
        len(begin) if separator else 0,
    )
    return Selection(begin, bounds)


def bounded_bytes(value: object, what: str, bytes_max: int) -> bytes:
    """Convert the argument named `what` to bytes, and check its length."""
    data = to_bytes(value, what)
    if len(data) > bytes_max:
        raise InvalidArgument(f"{what} must be at most {bytes_max} bytes, not {len(data)}")
    return data
