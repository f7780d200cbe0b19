"""Format the controller leader's report on how even the cluster is."""

from collections.abc import Sequence
from typing import Any, Final

from shardkv.protocol.admin import BalanceReport, HealthReport, Peak

NEXT_STEP: Final = "next step: "
"""The prefix of the note that describes a step which is due."""


def activity_json(report: HealthReport | None) -> dict[str, Any] | None:
    """Return the healer's repairs and rebalancing steps as JSON, or None if they are unknown."""
    if report is None or report.summary is None or report.balance is None:
        return None
    return {
        "state": report.balance.state,
        "repairs": list(report.summary.repairs),
        "rebalancing": list(report.summary.rebalancing),
    }


def balance_json(report: HealthReport | None) -> dict[str, Any] | None:
    """Return how even the cluster is as JSON, or None if that is unknown."""
    if report is None or (balance := report.balance) is None:
        return None
    return {
        "enabled": balance.state != "disabled",
        "peaks": {one.kind: {"node": one.node, "ratio": one.ratio / 1000} for one in balance.peaks},
        "notes": list(balance.notes),
    }


def format_peaks(report: BalanceReport) -> str:
    """Format the peaks, as in `balance: shards 1.00x, load 1.52x on n2`."""
    return f"balance: {', '.join(map(_format_peak, report.peaks)) or 'unknown'}"


def _format_peak(peak: Peak) -> str:
    ratio = f"{peak.ratio / 1000:.2f}"
    return f"{peak.kind} {ratio}x" + ("" if ratio == "1.00" else f" on {peak.node}")


def notes_not_in(report: BalanceReport, shown: Sequence[str]) -> list[str]:
    """Return the notes that the given lines of the self-healing plan do not already contain."""
    known = {*shown, *[NEXT_STEP + line for line in shown]}
    return [note for note in report.notes if note not in known]
