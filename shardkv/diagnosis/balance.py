"""Fetch and format the controller leader's report on how even the cluster is."""

from collections.abc import Sequence
from typing import Any, Final

from labrpc.transport import Transport
from shardkv.diagnosis.ask_nodes import CALL_SECONDS
from shardkv.diagnosis.controller_reports import fetch_report
from shardkv.protocol.admin import BALANCE, BalanceReport, Peak, ReasonKind, Statuses
from shardkv.protocol.monitoring import ACTIVITY, Activity

NEXT_STEP: Final = "next step: "
"""The prefix of the note that describes a step which is due."""


async def fetch_balance(
    transport: Transport, seen: Statuses, seconds: float = CALL_SECONDS
) -> BalanceReport | None:
    """Return the report, or None if the controller has no leader that provides one.

    A leader of an older release rejects the request immediately.
    """
    return await fetch_report(transport, seen, BALANCE, BalanceReport, seconds)


async def fetch_activity(
    transport: Transport, seen: Statuses, seconds: float = CALL_SECONDS
) -> Activity | None:
    """Like `fetch_balance`, for the report that tells repairs from rebalancing."""
    return await fetch_report(transport, seen, ACTIVITY, Activity, seconds)


def activity_json(activity: Activity | None) -> dict[str, Any] | None:
    """Convert a report to JSON."""
    return activity and {
        "state": activity.state,
        "repairs": list(activity.repairs),
        "rebalancing": list(activity.rebalancing),
    }


def balance_json(report: BalanceReport | None) -> dict[str, Any] | None:
    """Convert a report to JSON."""
    return report and {
        "enabled": bool(report.enabled),
        "peaks": {
            peak.kind: {"node": peak.node, "ratio": peak.ratio / 1000} for peak in report.peaks
        },
        "notes": list(report.notes),
    }


def format_peaks(report: BalanceReport) -> str:
    """Format the peaks, as in `balance: shards 1.00x, load 1.52x on n2`."""
    return f"balance: {', '.join(map(_format_peak, report.peaks)) or 'unknown'}"


def _format_peak(peak: Peak) -> str:
    ratio = f"{peak.ratio / 1000:.2f}"
    return f"{peak.kind} {ratio}x" + ("" if ratio == "1.00" else f" on {peak.node}")


def notes_not_in(report: BalanceReport, shown: Sequence[str]) -> list[str]:
    """Return the notes that the given lines of the self-healing plan do not already contain."""
    known = set(map(_without_timing, shown))
    return [note for note in report.notes if _without_timing(note) not in known]


def _without_timing(line: str) -> str:
    """Remove a step's countdown, which can advance between the requests for the two reports."""
    return ReasonKind.PLANNED_STEP.fields_of(line).get("step", line.removeprefix(NEXT_STEP))
