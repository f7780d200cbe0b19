"""`shardkv top`: a live view of leaders, throughput, latencies and shard migrations."""

import asyncio
import itertools
import os
import signal
import sys
import termios
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from textwrap import wrap
from typing import Any, Final

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from shardkv.cli.connection import (
    ClusterConnection,
    check_authenticated,
    connect_cluster,
)
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Interrupted
from shardkv.cli.node_health import ALIVE, DEAD, SUSPECT
from shardkv.cli.output import print_json
from shardkv.cli.request import Request, Seconds, cluster_options, known_locations, run
from shardkv.cluster.healing.cluster_view import Health
from shardkv.diagnosis.reports import fetch_health_report
from shardkv.diagnosis.shard_availability import SERVED
from shardkv.diagnosis.survey import Survey, addresses_of, call_nodes, survey
from shardkv.http.cluster import Sample, cluster_document
from shardkv.protocol.monitoring import REPORT, NodeReport
from shardkv.util.text import byte_size

_HEAD_LINES: Final = 4
_FIGURES: Final = ("READ/S", "WRITE/S", "READ ms", "WRITE ms", "FSYNC ms", "WAIT")
_NODE_COLUMNS: Final = ("NODE", "HEALTH", *_FIGURES, "LEADS")
_GROUP_COLUMNS: Final = ("GROUP", "LEADER", "TERM", "COMMIT", "LAG", "REPLICAS", "SHARDS")
_MOVE_COLUMNS: Final = ("SHARD", "FROM", "TO", "SOURCE", "STAGE", "LEFT", "RATE", "ETA")
_RIGHT_ALIGNED: Final = (*_FIGURES, "TERM", "COMMIT", "LAG", "LEFT", "RATE", "ETA")
_STYLES: Final = {ALIVE: "green", SUSPECT: "yellow", DEAD: "bold red"}


def render(document: dict[str, Any], *, height: int | None, width: int = 80) -> RenderableType:
    """Render one frame.

    If the cluster is unavailable, the cause and remedy get their own lines.

    Args:
        document: The result of `shardkv.http.cluster.cluster_document`, plus the cluster ID in the
            field `cluster`.
        height: Number of lines available, or None for no limit. If a section is truncated, its last
            line gives the number of omitted rows.
        width: Number of columns available.
    """
    moves = _migrating_shards(document["shards"])
    header = _header_lines(document, moves)
    head = [Text(line, no_wrap=True, overflow="ellipsis") for line in header]
    errors = (
        one["text"]
        for one in document.get("findings", ())
        if one["severity"] == "error" and one["kind"] != "node_down"
    )
    outage = document["outage"] or next(errors, "")
    if outage:
        head.append(Text(outage, style="bold red", overflow="fold"))
    sections = (len(document["nodes"]), len(document["groups"]), len(moves))
    outage_lines = len(wrap(outage, width, break_on_hyphens=False))
    shares = sections if height is None else _divide_rows(sections, height - outage_lines)
    tables = [
        _table(_NODE_COLUMNS, [*map(_node_row, document["nodes"])], shares[0]),
        _table(_GROUP_COLUMNS, [*map(_group_row, document["groups"])], shares[1]),
    ]
    if shares[2]:
        tables.append(_table(_MOVE_COLUMNS, [*map(_move_row, moves)], shares[2]))
    return Group(*head, *tables)


def _divide_rows(wanted: tuple[int, int, int], height: int) -> tuple[int, int, int]:
    """Divide the rows among the sections, reserving a title line for each and the last line."""
    left = height - _HEAD_LINES - 3 - 1
    given = [0, 0, 0]
    while left > 0 and given != list(wanted):
        for at in range(3):
            if given[at] < wanted[at] and left > 0:
                given[at] += 1
                left -= 1
    return given[0], given[1], given[2]


def _header_lines(document: dict[str, Any], moves: Sequence[dict[str, Any]]) -> list[str]:
    nodes, groups, rates = document["nodes"], document["groups"], document["rates"]
    states = [liveness_of(node) for node in nodes]
    shards, number = document["shards"], document["config"]["number"]
    served = sum(any(h["phase"] in SERVED for h in shard["holders"]) for shard in shards)
    waiting = sum(node["waiting"] or 0 for node in nodes)
    at = datetime.fromisoformat(document["at"]).astimezone(UTC)
    return [
        f"shardkv top  cluster {document['cluster'][:12]}  "
        f"configuration {number or 'unknown'}  {at:%H:%M:%SZ}",
        f"nodes {states.count(ALIVE)}/{len(nodes)} alive  "
        f"groups {sum(group['leader'] is not None for group in groups)}/{len(groups)} led  "
        + (f"shards {served}/{len(shards)} served, {len(moves)} migrating" if shards
           else "shards unknown"),
        f"per second: reads {rates['reads_per_second']:,.0f}  writes "
        f"{rates['writes_per_second']:,.0f}  rejected {rates['rejected_per_second']:,.0f}  in "
        f"flight {waiting}",
        "p50/p99 ms: " + "  ".join(
            f"{what} {_format_latency(rates[name])}"
            for what, name in (("reads", "read_ms"), ("writes", "write_ms"), ("fsync", "fsync_ms"))
        ),
    ]  # fmt: skip


def liveness_of(node: dict[str, Any]) -> str:
    """Return a node's liveness state, as defined in `shardkv/cli/node_health.py`."""
    if node["state"] != "silent":
        return ALIVE
    return DEAD if node["health"] == Health.DEAD.value else SUSPECT


def _format_latency(latency: dict[str, float | None]) -> str:
    return f"{_ms(latency['p50'])}/{_ms(latency['p99'])}"


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:g}"


def _table(columns: Sequence[str], rows: Sequence[Sequence[str | Text]], limit: int) -> Table:
    """Return a table of at most `limit` rows. If some are omitted, the last gives their number."""
    table = Table(box=None, pad_edge=False, header_style="reverse", padding=(0, 1))
    for column in columns:
        table.add_column(
            column,
            justify="right" if column in _RIGHT_ALIGNED else "left",
            no_wrap=True,
            overflow="ellipsis",
        )
    if len(rows) > limit:
        rows = [*rows[: limit - 1], [f"+{len(rows) - limit + 1} more"]] if limit else []
    for row in rows:
        table.add_row(*row)
    return table


def _node_row(node: dict[str, Any]) -> tuple[str | Text, ...]:
    state = liveness_of(node)
    seen = node["last_seen_seconds"]
    health = Text(state, style=_STYLES[state])
    if state != ALIVE and seen is not None:
        health.append(f" {seen:.0f}s")
    elif node["roomy"] is False or node["quick"] is False:
        health.append(" full" if node["roomy"] is False else " slow", style="yellow")
    elif node.get("shedding"):
        health.append(" shed", style="yellow")
    return (
        node["node"],
        health,
        _format_count(node["reads_per_second"]),
        _format_count(node["writes_per_second"]),
        *(_format_latency(node[name]) for name in ("read_ms", "write_ms", "fsync_ms")),
        _format_count(node["waiting"]),
        " ".join("ctl" if gid == 0 else str(gid) for gid in node["leads"]),
    )


def _group_row(group: dict[str, Any]) -> tuple[str | Text, ...]:
    lags = {replica["node"]: replica["lag"] for replica in group["replicas"]}
    members = [*group["voters"], *group["learners"]]
    words = [_format_member(name, group, lags) for name in members or lags]
    phases = sorted(group["phases"].items(), key=lambda phase: (-phase[1], phase[0]))
    return (
        "ctl" if group["gid"] == 0 else str(group["gid"]),
        group["leader"] or Text("none", style="bold red"),
        str(group["term"]),
        f"{group['commit']:,}",
        f"{max(lags.values(), default=0):,}",
        " ".join(words),
        ", ".join(f"{count} {phase}" for phase, count in phases),
    )


def _format_member(name: str, group: dict[str, Any], lags: dict[str, int]) -> str:
    """Format a replica.

    The forms are `n2`, `n2(-17)` if it lags by 17 entries, `n2+` for a learner, and `n2?` if it is
    unresponsive.
    """
    mark = "+" if name in group["learners"] else ""
    if name not in lags:
        return f"{name}{mark}?"
    return f"{name}{mark}" + (f"(-{lags[name]})" if lags[name] else "")


def _migrating_shards(shards: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the migrating shards, each with its state on the destination and source groups."""
    found = []
    for shard in shards:
        arriving = next((h for h in shard["holders"] if h["phase"] == "arriving"), None)
        leaving = next((h for h in shard["holders"] if h["phase"] in ("moving", "leaving")), None)
        if arriving is not None or leaving is not None:
            found.append({"shard": shard["shard"], "arriving": arriving, "leaving": leaving})
    return found


def _move_row(move: dict[str, Any]) -> tuple[str, ...]:
    arriving, leaving = move["arriving"], move["leaving"]
    source = arriving["other"] if arriving is not None else leaving["gid"]
    target = arriving["gid"] if arriving is not None else leaving["other"]
    left = arriving["bytes_left"] if arriving is not None else 0
    rate = arriving["bytes_per_second"] if arriving is not None else 0
    return (
        str(move["shard"]),
        str(source or "-"),
        str(target or "-"),
        leaving["phase"] if leaving is not None else "-",
        arriving["progress"] if arriving is not None else "",
        byte_size(left) if rate else "-",
        f"{byte_size(rate)}/s" if rate else "-",
        f"{left / rate:.1f} s" if rate else "-",
    )


def _format_count(value: float | None) -> str:
    return "-" if value is None else f"{value:,.0f}"


INTERVAL_SECONDS: Final = 1.0


@cli_command(
    "shardkv top",
    "shardkv top --interval 0.5",
    "shardkv top --once",
    "shardkv top --once --json | jq .rates",
)
@click.option(
    "--interval", type=Seconds(), default=INTERVAL_SECONDS, show_default=True,
    help="Time between samples; rates are computed over this interval.",
)  # fmt: skip
@click.option("--once", is_flag=True, help="Print one sample after one interval, and exit.")
@cluster_options
def top(request: Request, interval: float, once: bool) -> None:
    """Monitor a cluster live.

    Shows nodes, leaders, operations per second, read, write and fsync latencies, replication lag,
    and shard migrations with their rate and remaining size. Latencies are histogram bucket upper
    bounds for the last interval; a dash means that there were no requests.

    Press `q` or Ctrl-C to quit. If the output is not a terminal, prints one sample and exits.
    """
    live = sys.stdout.isatty() and not (once or request.as_json or Console().is_dumb_terminal)
    try:
        run(_show_live(request, interval) if live else _print_frames(request, interval, once=once))
    except Interrupted:
        if once:
            raise


async def _print_frames(request: Request, interval: float, *, once: bool) -> None:
    """Print one frame or, with JSON and without `once`, a stream of them until Ctrl-C."""
    async with connect_cluster(request, "top") as conn:
        async for document in _documents(conn, interval):
            if request.as_json:
                print_json(document)
                if not once:
                    continue
            else:
                Console().print(render(document, height=None))
            return


async def _show_live(request: Request, interval: float) -> None:
    """Show the cluster on the alternate screen, and always restore the screen on exit."""
    console = Console()
    async with connect_cluster(request, "top") as conn:
        with _handle_quit_keys(), Live(console=console, screen=True, auto_refresh=False) as live:
            live.update("loading ...", refresh=True)
            async for document in _documents(conn, interval):
                snapshot = render(document, height=console.height, width=console.width)
                live.update(snapshot, refresh=True)


@contextmanager
def _handle_quit_keys() -> Iterator[None]:
    """Treat `q`, SIGTERM and a terminal hangup like Ctrl-C for the duration of the block.

    Echo is disabled inside the block, and the terminal settings are restored afterward.
    """
    loop, keyboard = asyncio.get_running_loop(), sys.stdin.fileno()

    def end() -> None:
        signal.raise_signal(signal.SIGINT)

    def pressed() -> None:
        typed = os.read(keyboard, 64)
        if not typed or any(key in b"qQ\x04" for key in typed):
            end()

    before = termios.tcgetattr(keyboard) if sys.stdin.isatty() else None
    for ended in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(ended, end)
    try:
        if before is not None:
            silent = [*before]
            silent[3] = before[3] & ~(termios.ICANON | termios.ECHO)
            termios.tcsetattr(keyboard, termios.TCSANOW, silent)
            loop.add_reader(keyboard, pressed)
        yield
    finally:
        for ended in (signal.SIGTERM, signal.SIGHUP):
            loop.remove_signal_handler(ended)
        if before is not None:
            loop.remove_reader(keyboard)
            with suppress(termios.error):  # The terminal may be gone.
                termios.tcsetattr(keyboard, termios.TCSANOW, before)


async def _documents(conn: ClusterConnection, interval: float) -> AsyncIterator[dict[str, Any]]:
    """Yield the cluster's document (`shardkv/http/cluster.py`) every interval."""
    addresses, locations = conn.addresses, known_locations(conn.addresses)
    before: Sample | None = None
    last_seen: dict[str, float] = {}
    known: Survey | None = None  # the latest survey to which a node responded
    for number in itertools.count():
        started = time.monotonic()
        found = await survey(conn.transport, addresses, locations)
        if nodes := addresses_of(found.seen):
            known = found
            # Remember every node, because the endpoints may be the ones that fail next.
            addresses = tuple({**found.clients, **nodes}.values())
        else:
            check_authenticated(found.silent.values())
        if known is None:
            raise next(iter(found.silent.values()))
        seen = found.seen if nodes else dict.fromkeys(known.seen)
        reports = await call_nodes(conn.transport, nodes, REPORT, NodeReport)
        at = time.monotonic()
        last_seen = last_seen | dict.fromkeys(nodes, at)
        now = Sample(at, seen, reports, last_seen, await fetch_health_report(conn.transport, seen))
        if before is not None:
            when = datetime.now().astimezone().isoformat(timespec="seconds")
            yield cluster_document(
                "shardkv top",
                known.view,
                before,
                now,
                when=when,
                number=number,
                locations=known.locations,
            ) | {"cluster": conn.cluster.hex()}
        before = now
        await asyncio.sleep(max(0.0, started + interval - time.monotonic()))
