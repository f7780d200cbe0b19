"""An SVG plot of useful throughput against offered load."""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from bench.pages.overload import TITLES, rows
from bench.pages.tables import Found

type Point = tuple[float, float]

WIDTH, HEIGHT = 760, 380
LEFT, RIGHT, TOP, BOTTOM = 72, 550, 20, 324
LEGEND_LEFT: Final = RIGHT + 22
LEGEND_SPACING: Final = 24
TICKS_MAX: Final = 8
STYLES: Final = {
    "python": ("#0072b2", "none"),
    "http": ("#d55e00", "none"),
    "grpc": ("#009e73", "none"),
    "redis": ("#cc79a7", "none"),
    "etcd": ("#333333", "7 4"),
    "etcd-http": ("#e69f00", "7 4"),
}
"""The color and the dash pattern of each line. The colors suit color-blind readers."""
IDEAL_STYLE: Final = ("#888888", "2 4")


class Axes(NamedTuple):
    """The ticks of both axes."""

    offered: Sequence[float]
    useful: Sequence[float]

    def pixel(self, offered: float, useful: float) -> Point:
        x = LEFT + (RIGHT - LEFT) * offered / self.offered[-1]
        y = BOTTOM - (BOTTOM - TOP) * useful / self.useful[-1]
        return round(x, 1), round(y, 1)


def curve(row: Found) -> list[Point]:
    """Return the points at the loads that were really offered, not at those that were planned."""
    phases = (row["before"], *row["points"], row["spike"])
    return sorted((phase["offered"], phase["useful"]) for phase in phases)


def plot(found: Found) -> str:
    curves = {name: curve(row) for name, row in rows(found).items()}
    offered, useful = zip(*(point for points in curves.values() for point in points), strict=True)
    axes = Axes(_ticks(max(offered), 0.5), _ticks(max(useful), 0.2))
    ideal = [axes.pixel(0, 0), axes.pixel(1, 1), axes.pixel(axes.offered[-1], 1)]
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" '
        f'height="{HEIGHT}" role="img" font-family="sans-serif" font-size="13">',
        "<title>Useful throughput against offered load</title>",
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        *_grid(axes),
        _line(ideal, *IDEAL_STYLE),
        _text(LEGEND_LEFT, TOP + 8, "Interface and capacity", "start"),
    ]
    for place, (name, points) in enumerate(curves.items(), start=1):
        color, dashes = STYLES[name]
        pixels = [axes.pixel(*point) for point in points]
        elements.append(_line(pixels, color, dashes))
        elements += [f'<circle cx="{x}" cy="{y}" r="3.5" fill="{color}"/>' for x, y in pixels]
        label = f"{TITLES[name]}, {found['rows'][name]['capacity']:,.0f}/s"
        elements += _legend_entry(place, label, color, dashes)
    elements += _legend_entry(len(curves) + 1, "Ideal", *IDEAL_STYLE)
    return "\n".join([*elements, "</svg>\n"])


def _ticks(highest: float, step: float) -> list[float]:
    highest = max(1.0, round(highest, 2))
    step *= math.ceil(highest / step / TICKS_MAX)
    return [number * step for number in range(math.ceil(highest / step) + 1)]


def _grid(axes: Axes) -> Iterator[str]:
    for useful in axes.useful:
        _, y = axes.pixel(0, useful)
        yield f'<path d="M{LEFT} {y}H{RIGHT}" stroke="#e4e4e4"/>'
        yield _text(LEFT - 8, y + 4, f"{useful:.0%}", "end")
    for offered in axes.offered:
        x, _ = axes.pixel(offered, 0)
        yield f'<path d="M{x} {BOTTOM}v5" stroke="#555555"/>'
        yield _text(x, BOTTOM + 20, f"{offered:g}")
    yield f'<path d="M{LEFT} {TOP}V{BOTTOM}H{RIGHT}" fill="none" stroke="#555555"/>'
    yield _text((LEFT + RIGHT) / 2, HEIGHT - 12, "Offered load before retries, times the capacity")
    label = _text(-(TOP + BOTTOM) / 2, 18, "Useful throughput, share of the capacity")
    yield f'<g transform="rotate(-90)">{label}</g>'


def _legend_entry(place: int, label: str, color: str, dashes: str) -> Iterator[str]:
    y = TOP + 4 + place * LEGEND_SPACING
    yield _line([(LEGEND_LEFT, y), (LEGEND_LEFT + 28, y)], color, dashes)
    yield _text(LEGEND_LEFT + 36, y + 4, label, "start")


def _line(pixels: Sequence[Point], color: str, dashes: str) -> str:
    points = " ".join(f"{x},{y}" for x, y in pixels)
    return (
        f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2" '
        f'stroke-dasharray="{dashes}"/>'
    )


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}">{text}</text>'
