"""Geospatial commands, which store locations in sorted sets with geohashes as scores."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from shardkv.redis.commands.arguments import (
    SYNTAX,
    Args,
    parse_at_least,
    parse_float,
    parse_options,
)
from shardkv.redis.commands.sorted_sets import scores_of, split_options, store_scores, zadd
from shardkv.redis.data.members import Members
from shardkv.redis.data.replies import NULL_ARRAY, ErrorReply, Reply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.structures import SortedSet

BITS: Final = 26
"""Number of bits per coordinate in a score."""
LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878
"""The latitude limit of the Web Mercator projection."""
EARTH_METERS: Final = 6372797.560856
MAP_METERS: Final = 20037726.37
"""Distance from the center of the map to its edge."""
UNITS: Final = {b"M": 1.0, b"KM": 1000.0, b"FT": 0.3048, b"MI": 1609.34}
ALPHABET: Final = "0123456789bcdefghjkmnpqrstuvwxyz"
"""The geohash alphabet, with 5 bits per character."""
_COMMON_OPTIONS: Final = {
    **dict.fromkeys((b"WITHDIST", b"WITHHASH", b"WITHCOORD", b"ASC", b"DESC", b"ANY"), 0),
    b"COUNT": 1,
}


class Coordinates(NamedTuple):
    longitude: float
    latitude: float


# Scores


def encode_score(point: Coordinates, latitude_max: float = LATITUDE_MAX) -> int:
    """Interleave the bits of both coordinates, most significant first."""
    x = int((point.longitude + LONGITUDE_MAX) / (2 * LONGITUDE_MAX) * (1 << BITS))
    y = int((point.latitude + latitude_max) / (2 * latitude_max) * (1 << BITS))
    return _spread_bits(x) << 1 | _spread_bits(y)


def decode_score(score: float) -> Coordinates:
    """Return the center of the cell that a score identifies."""
    bits = int(score) if 0 <= score < 1 << (2 * BITS) else 0
    x, y = _gather_bits(bits >> 1), _gather_bits(bits)
    return Coordinates(
        (x + 0.5) / (1 << BITS) * 2 * LONGITUDE_MAX - LONGITUDE_MAX,
        (y + 0.5) / (1 << BITS) * 2 * LATITUDE_MAX - LATITUDE_MAX,
    )


_STEPS: Final = (
    (16, 0x0000FFFF0000FFFF),
    (8, 0x00FF00FF00FF00FF),
    (4, 0x0F0F0F0F0F0F0F0F),
    (2, 0x3333333333333333),
    (1, 0x5555555555555555),
)


def _spread_bits(bits: int) -> int:
    """Insert a zero before each bit."""
    for shift, mask in _STEPS:
        bits = (bits | bits << shift) & mask
    return bits


def _gather_bits(bits: int) -> int:
    """Extract every other bit; the inverse of `_spread_bits`."""
    bits &= _STEPS[-1][1]
    for shift, mask in ((1, _STEPS[3][1]), (2, _STEPS[2][1]), (4, _STEPS[1][1]), (8, _STEPS[0][1])):
        bits = (bits | bits >> shift) & mask
    return (bits | bits >> 16) & 0xFFFFFFFF


def distance(one: Coordinates, other: Coordinates) -> float:
    """Return the distance in meters, using the haversine formula."""
    low, high = math.radians(one.latitude), math.radians(other.latitude)
    u = math.sin((high - low) / 2)
    v = math.sin(math.radians(other.longitude - one.longitude) / 2)
    return (
        2
        * EARTH_METERS
        * math.asin(min(math.sqrt(u * u + math.cos(low) * math.cos(high) * v * v), 1.0))
    )


NEIGHBORS: Final = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1))
"""Offsets of a cell and its neighbors, in the order in which Redis searches them."""


def score_ranges(
    center: Coordinates, width: float, height: float, extent: float
) -> list[tuple[int, int]]:
    """Return the score ranges that contain every location in an area.

    The map is divided into cells that are large enough for the center cell and its neighbors to
    cover the area.

    Args:
        width: Meters from the center to the eastern edge.
        height: Meters from the center to the northern edge.
        extent: Meters from the center to the farthest point.
    """
    up = math.degrees(height / EARTH_METERS)
    narrowest = math.cos(math.radians(min(abs(center.latitude) + up, 90)))
    across = math.degrees(width / EARTH_METERS / max(narrowest, 1e-9))
    bits = _grid_bits(extent, abs(center.latitude))
    while True:
        x = _Axis(center.longitude, across, LONGITUDE_MAX, bits)
        y = _Axis(center.latitude, up, LATITUDE_MAX, bits)
        if bits == 1 or (x.is_covered and y.is_covered):
            break
        bits -= 1
    found: dict[tuple[int, int], None] = {}
    for right, above in NEIGHBORS:
        if x.reaches(right) and y.reaches(above):
            field = _spread_bits(x.cell(right)) << 1 | _spread_bits(y.cell(above))
            found[field << 2 * (BITS - bits), field + 1 << 2 * (BITS - bits)] = None
    return [*found]


def _grid_bits(extent: float, latitude: float) -> int:
    """Return the grid resolution in bits. It is coarser near the poles, where cells narrow."""
    extent = min(max(extent, 0.01), MAP_METERS)
    bits = math.ceil(math.log2(MAP_METERS / extent)) - 1
    if latitude > 66:  # Cells get narrower toward the poles.
        bits -= 1
    if latitude > 80:
        bits -= 1
    return min(max(bits, 1), BITS)


class _Axis:
    """One axis of the map, divided into cells.

    Args:
        center: The center of the area in degrees. The area extends `span` degrees to each side.
        edge: The coordinate of the map's edge.
        bits: The axis has `2 ** bits` cells.
    """

    def __init__(self, center: float, span: float, edge: float, bits: int) -> None:
        self._bits = bits
        size = 2 * edge / (1 << bits)
        self._here = int((center + edge) / size)
        low = self._here * size - edge
        self._below = low - (center - span)
        self._above = center + span - (low + size)
        self.is_covered = max(self._below, self._above) <= size

    def reaches(self, step: int) -> bool:
        """Return whether the area extends into the cell at offset `step` (-1, 0 or 1)."""
        return not step or self._bits == 1 or (self._above if step > 0 else self._below) >= 0

    def cell(self, step: int) -> int:
        return (self._here + step) % (1 << self._bits)


# Members


def _parse_coordinates(longitude: bytes, latitude: bytes) -> Coordinates:
    point = Coordinates(parse_float(longitude), parse_float(latitude))
    if abs(point.longitude) > LONGITUDE_MAX or abs(point.latitude) > LATITUDE_MAX:
        raise ErrorReply(
            f"ERR invalid longitude,latitude pair {point.longitude:.6f},{point.latitude:.6f}"
        )
    return point


def _parse_unit(text: bytes) -> float:
    if text.upper() not in UNITS:
        raise ErrorReply("ERR unsupported unit provided. please use M, KM, FT, MI")
    return UNITS[text.upper()]


def geoadd(rows: Rows, args: Args) -> Reply:
    key, *words = args
    options, words = split_options(words, (b"NX", b"XX", b"CH"))
    if not words or len(words) % 3 or {b"NX", b"XX"} <= options:
        raise ErrorReply(SYNTAX)
    given: list[bytes] = []
    for at in range(0, len(words), 3):
        given += [b"%d" % encode_score(_parse_coordinates(words[at], words[at + 1])), words[at + 2]]
    return zadd(rows, (key, *options, *given))


def geopos(rows: Rows, args: Args) -> Reply:
    scores = scores_of(rows, args[0]).find(args[1:])
    return [
        list(decode_score(scores[member])) if member in scores else NULL_ARRAY
        for member in args[1:]
    ]


def geohash(rows: Rows, args: Args) -> Reply:
    scores = scores_of(rows, args[0]).find(args[1:])
    return [_geohash_text(scores[member]) if member in scores else None for member in args[1:]]


def _geohash_text(score: float) -> bytes:
    """Return the standard geohash string, whose latitude range extends to the poles."""
    bits = encode_score(decode_score(score), 90.0)
    digits = [(bits >> (2 * BITS - 5 * at)) & 31 for at in range(1, 11)]
    return "".join([ALPHABET[digit] for digit in [*digits, 0]]).encode()


def geodist(rows: Rows, args: Args) -> Reply:
    key, one, other, *words = args
    if len(words) > 1:
        raise ErrorReply(SYNTAX)
    unit = _parse_unit(words[0]) if words else 1.0
    scores = scores_of(rows, key)
    if one not in scores or other not in scores:
        return None
    return b"%.4f" % (distance(decode_score(scores[one]), decode_score(scores[other])) / unit)


# Searches


class GeoMatch(NamedTuple):
    meters: float
    member: bytes
    score: float


@dataclass(slots=True)
class GeoSearchOptions:
    """The parsed options of a search.

    Attributes:
        sides: The width and height of a box in meters, or None for a circle.
    """

    center: Coordinates | None = None
    radius: float | None = None
    sides: tuple[float, float] | None = None
    unit: float = 1.0
    order: bytes = b""
    count: int = 0
    is_any: bool = False
    with_options: frozenset[bytes] = frozenset()
    target: bytes | None = None
    stores_distance: bool = False

    def distance_to(self, point: Coordinates) -> float | None:
        """Return a location's distance from the center, or None if it is outside the area."""
        assert self.center is not None, "the caller has checked that the search has a center"
        meters = distance(self.center, point)
        if self.sides is None:
            return meters if self.radius is not None and meters <= self.radius else None
        width, height = self.sides
        if distance(self.center, Coordinates(self.center.longitude, point.latitude)) > height / 2:
            return None
        across = distance(point, Coordinates(self.center.longitude, point.latitude))
        return meters if across <= width / 2 else None

    def search(self, value: SortedSet) -> list[GeoMatch]:
        assert self.center is not None, "the caller has checked that the search has a center"
        width, height = self.sides or (2 * (self.radius or 0.0),) * 2
        extent = math.hypot(width, height) / 2 if self.sides else width / 2
        found: list[GeoMatch] = []
        for low, high in score_ranges(self.center, width / 2, height / 2, extent):
            start = value.count_below(low, False)
            stop = value.count_below(high, False)
            for member, score in value.slice(start, stop):
                if self.is_any and len(found) == self.count:
                    break
                meters = self.distance_to(decode_score(score))
                if meters is not None:
                    found.append(GeoMatch(meters, member, score))
        if self.order or (self.count and not self.is_any):
            found.sort(reverse=self.order == b"DESC")
        return found[: self.count or None]

    def as_reply(self, found: Sequence[GeoMatch]) -> Reply:
        if not self.with_options:
            return [each.member for each in found]
        return [self._describe_match(each) for each in found]

    def _describe_match(self, found: GeoMatch) -> list[Reply]:
        described: list[Reply] = [found.member]
        if b"WITHDIST" in self.with_options:
            described.append(b"%.4f" % (found.meters / self.unit))
        if b"WITHHASH" in self.with_options:
            described.append(int(found.score))
        if b"WITHCOORD" in self.with_options:
            described.append(list(decode_score(found.score)))
        return described


def _parse_size(text: bytes, name: str) -> float:
    size = parse_float(text, f"ERR need numeric {name}")
    if size < 0:
        raise ErrorReply(
            f"ERR {name if name == 'radius' else 'height or width'} cannot be negative"
        )
    return size


def _member_position(scores: Members[float], member: bytes) -> Coordinates:
    if not scores:  # An empty set has no matches, so any center will do.
        return Coordinates(0.0, 0.0)
    if member not in scores:
        raise ErrorReply("ERR could not decode requested zset member")
    return decode_score(scores[member])


def _parse_options(
    search: GeoSearchOptions, words: Args, scores: Members[float], more: dict[bytes, int]
) -> None:
    """Apply the options in `words` to a search.

    Args:
        more: The command's options besides `_COMMON_OPTIONS`.
    """
    for word, operands in parse_options(words, _COMMON_OPTIONS | more):
        has_shape = search.radius is not None or search.sides is not None
        if word.startswith(b"WITH"):
            search.with_options |= {word}
        elif word in (b"ASC", b"DESC"):
            search.order = word
        elif word == b"ANY":
            search.is_any = True
        elif word == b"COUNT":
            search.count = parse_at_least(operands[0], 1, "ERR COUNT must be > 0")
        elif word in (b"STORE", b"STOREDIST"):
            search.target = operands[0] if operands else search.target
            search.stores_distance = word == b"STOREDIST"
        elif word == b"FROMMEMBER" and search.center is None:
            search.center = _member_position(scores, operands[0])
        elif word == b"FROMLONLAT" and search.center is None:
            search.center = _parse_coordinates(*operands)
        elif word == b"BYRADIUS" and not has_shape:
            radius, search.unit = _parse_size(operands[0], "radius"), _parse_unit(operands[1])
            search.radius = radius * search.unit
        elif word == b"BYBOX" and not has_shape:
            width, height = _parse_size(operands[0], "width"), _parse_size(operands[1], "height")
            search.unit = _parse_unit(operands[2])
            search.sides = width * search.unit, height * search.unit
        else:
            raise ErrorReply(SYNTAX)


def _run_search(rows: Rows, search: GeoSearchOptions, key: bytes, command: str) -> Reply:
    if search.is_any and not search.count:
        raise ErrorReply("ERR the ANY argument requires COUNT argument")
    value = rows.get_as(key, SortedSet) or SortedSet()
    if search.target is None:
        return search.as_reply(search.search(value))
    if search.with_options:
        raise ErrorReply(
            f"ERR {command} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
        )
    scores = {
        match.member: match.meters / search.unit if search.stores_distance else match.score
        for match in search.search(value)
    }
    return store_scores(rows, search.target, scores)


def geosearch(rows: Rows, args: Args, stores: bool = False) -> Reply:
    """Run `GEOSEARCH`, or with `stores`, `GEOSEARCHSTORE`."""
    name, search = "geosearch", GeoSearchOptions()
    more = {b"FROMMEMBER": 1, b"FROMLONLAT": 2, b"BYRADIUS": 2, b"BYBOX": 3}
    if stores:
        rows.prefetch(args[:2])
        name, search.target, args = "geosearchstore", args[0], args[1:]
        more[b"STOREDIST"] = 0
    _parse_options(search, args[1:], scores_of(rows, args[0]), more)
    if search.center is None:
        raise ErrorReply(f"ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
    if search.radius is None and search.sides is None:
        raise ErrorReply(f"ERR exactly one of BYRADIUS and BYBOX can be specified for {name}")
    return _run_search(rows, search, args[0], name.upper())


def georadius(rows: Rows, args: Args, by_member: bool = False, may_store: bool = True) -> Reply:
    """Run `GEORADIUS` or `GEORADIUSBYMEMBER`, or without `may_store`, their `_RO` forms."""
    center = None if by_member else _parse_coordinates(args[1], args[2])
    radius, unit, *words = args[2 if by_member else 3 :]
    scores = scores_of(rows, args[0])
    search = GeoSearchOptions(center or _member_position(scores, args[1]), radius=0.0)
    if scores or not by_member:  # Redis does not look at the radius around a member of no set.
        size, search.unit = _parse_size(radius, "radius"), _parse_unit(unit)
        search.radius = size * search.unit
    _parse_options(search, words, scores, {b"STORE": 1, b"STOREDIST": 1} if may_store else {})
    return _run_search(rows, search, args[0], "STORE option in GEORADIUS")
