"""Formatting shared by the sections of the performance page."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from bench.measuring import median

type Found = Mapping[str, Any]
"""The contents of a result file."""
type Section = Iterator[str]
"""Paragraphs and tables; each ends with a newline."""


def table(head: Sequence[str], rows: Sequence[Sequence[object]], left: int = 1) -> str:
    """Format a Markdown table. All but the first `left` columns are right-aligned."""
    marks = ["---" if at < left else "---:" for at in range(len(head))]
    lines = [head, marks, *([str(cell) for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"


def middle(row: Mapping[str, Any], name: str) -> float:
    """Return the median of a figure over a row's rounds."""
    return median(one[name] for one in row["rounds"])


def rate_and_latency(row: Mapping[str, Any]) -> str:
    """Format a row's rate, with its p50 and p99 latency in parentheses."""
    rate, p50, p99 = (middle(row, name) for name in ("per_second", "p50_ms", "p99_ms"))
    return f"{rate:,.0f} ({p50:.1f}, {p99:.1f})"


def spread(values: Sequence[float]) -> str:
    """Format the median, with the minimum and maximum in brackets."""
    return f"{median(values):.2f} [{min(values):.2f}, {max(values):.2f}]"


def span(values: Sequence[float], spec: str) -> str:
    """Format the minimum and maximum as a range, or as one figure if they look the same."""
    return " to ".join(dict.fromkeys(format(value, spec) for value in (min(values), max(values))))


def ratio(
    ours: Sequence[Mapping[str, Any]], theirs: Sequence[Mapping[str, Any]], name: str
) -> list[float]:
    """Divide one figure by the other for each round; the ratio is 0 where the divisor is 0."""
    return [a[name] / b[name] if b[name] else 0.0 for a, b in zip(ours, theirs, strict=True)]
