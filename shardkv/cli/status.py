"""`shardkv status`: node health, request counters, groups, replicas and shards.

`--events` shows the merged event logs of all nodes instead.
"""

import asyncio
import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from types import MappingProxyType
from typing import Any, Final

import click
from rich.console import Console, ConsoleOptions, Group, RenderResult
from rich.filesize import decimal
from rich.live import Live
from rich.table import Table
from rich.text import Text

from shardctrler.setting_types import NodeState
from shardctrler.settings import states_in
from shardctrler.types import CONTROLLER
from shardkv.cli.connection import ClusterConnection, connect_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.explain import health_json
from shardkv.cli.failures import Interrupted, refused
from shardkv.cli.hinted_writes import hinted_writes_by_node, prefix_mismatches, prefixes_of
from shardkv.cli.node_health import (
    ALIVE,
    DEAD,
    SUSPECT,
    NodeLiveness,
    format_health,
    format_last_seen,
    format_requests,
    last_seen,
    liveness_json,
    node_liveness,
    totals,
    totals_json,
)
from shardkv.cli.output import print_json
from shardkv.cli.request import Request, cluster_options, run
from shardkv.cluster.admin.replication_factor import spare_node_advice
from shardkv.common.limits import MOVE_BUDGET_PERCENT
from shardkv.diagnosis.balance import (
    activity_json,
    balance_json,
    format_peaks,
    notes_not_in,
)
from shardkv.diagnosis.events import UNIQUE_KINDS, aspect_of
from shardkv.diagnosis.health import (
    ERROR,
    PENDING,
    UNAVAILABLE,
    WARNING,
    Kind,
    Observation,
    diagnose,
    texts,
)
from shardkv.diagnosis.health_checks import observe
from shardkv.diagnosis.shard_availability import (
    shards_served,
    unserved_shards,
)
from shardkv.diagnosis.shares import migration_json, node_shares, share_json
from shardkv.diagnosis.survey import addresses_of, call_nodes
from shardkv.diagnosis.write_quorum import write_quorum_mismatches
from shardkv.http.cluster import hinted_writes_json, placement_of, storage_json
from shardkv.protocol.admin import (
    BalanceReport,
    NodeStatus,
    NodeStorage,
    ReplicaStatus,
    ShardStatus,
    leader_of,
)
from shardkv.protocol.backup import SETTINGS, NodeSettings
from shardkv.protocol.hinted_handoff import HintQueueStatus
from shardkv.protocol.locks import Locks
from shardkv.protocol.monitoring import (
    DETAILS,
    REPORT,
    DetailsRequest,
    NodeDetails,
    NodeDisk,
    NodeReport,
    ReportRequest,
)
from shardkv.protocol.self_check import SelfCheck, has_data_file_problems
from shardkv.upgrade.previous_release.monitoring import upgrade_warnings
from shardkv.util.text import counted, duration_text, shown

_CLAUSE_BREAK: Final = re.compile(r"(?<=[,;:]) ")


class WrappedLine:
    """A line that wraps between clauses, or between words if a clause is too long."""

    def __init__(self, text: str, style: str = "") -> None:
        self._text, self._style = text, style

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for line in wrap_text(self._text, options.max_width):
            yield Text(line, style=self._style)


def wrap_text(text: str, columns: int) -> list[str]:
    """Wrap text between clauses to at most `columns`. A longer clause is left intact."""
    lines: list[str] = []
    for clause in _CLAUSE_BREAK.split(text):
        if lines and len(lines[-1]) + 1 + len(clause) <= columns:
            lines[-1] += f" {clause}"
        else:
            lines.append(clause)
    return lines


DEDUP_SECONDS: Final = 15.0
"""Window in which identical events from different nodes count as one.

It allows for clock skew and propagation delay.
"""
WATCH_SECONDS: Final = 1.0
TEXT_CHARACTERS_MAX: Final = 1000


async def show_events(request: Request, *, watch: bool) -> None:
    """Print the event log. With `watch`, follow it until Ctrl-C."""
    printed: list[dict[str, Any]] = []
    last: dict[str, int] = {}  # node -> sequence number of its last processed event
    async with connect_cluster(request, "status") as conn:
        while True:
            logs = await _fetch_event_logs(conn)
            if not logs and not printed:
                raise refused(
                    "no node returned its event log; it may be starting or not yet upgraded"
                )
            fresh = [
                [event for event in log if event["number"] > last.get(node, 0)]
                for node, log in logs.items()
            ]
            last |= {node: log[-1]["number"] for node, log in logs.items() if log}
            unseen = merge_event_logs([printed, *fresh])[len(printed) :]
            if not watch:
                print_json(unseen) if request.as_json else _print_events(request, unseen)
                return
            _print_events(request, unseen)
            printed += unseen
            await asyncio.sleep(WATCH_SECONDS)


async def _fetch_event_logs(conn: ClusterConnection) -> dict[str, list[dict[str, Any]]]:
    nodes, request = addresses_of((await conn.survey()).seen), ReportRequest(events=1)
    reports = await call_nodes(conn.transport, nodes, REPORT, NodeReport, request=request)
    logs = {node: one.events for node, one in reports.items() if one.events is not None}
    return {node: list(map(json.loads, log)) for node, log in logs.items()}


def merge_event_logs(logs: Iterable[Sequence[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Merge event logs by time and remove duplicates.

    The first log has already been printed, so it comes first regardless of its timestamps.
    """
    first, *others = logs
    found = list(first)
    times = {event["text"]: _event_time(event) for event in found}
    states = {aspect_of(event): event["is"] for event in found if aspect_of(event)}
    ids = {event["id"] for event in found if "id" in event}
    for event in sorted((event for log in others for event in log), key=_event_time):
        before, at, aspect = times.get(event["text"]), _event_time(event), aspect_of(event)
        if "id" in event:
            known = event["id"] in ids
            ids.add(event["id"])
        elif aspect is not None:
            known = states.get(aspect) == event["is"]
            states[aspect] = event["is"]
        else:
            known = before is not None and (
                event["kind"] in UNIQUE_KINDS or (at - before).total_seconds() < DEDUP_SECONDS
            )
        if not known:
            times[event["text"]] = at
            found.append({key: value for key, value in event.items() if key != "number"})
    return found


def _event_time(event: dict[str, Any]) -> datetime:
    return datetime.fromisoformat(event["at"])


def _print_events(request: Request, events: Iterable[dict[str, Any]]) -> None:
    for event in events:
        if request.as_json:
            print_json(event)
        else:
            at = _event_time(event).astimezone(UTC)
            text = shown(event["text"], TEXT_CHARACTERS_MAX)
            sys.stdout.write(f"{at:%Y-%m-%d %H:%M:%SZ}  {text}\n")
    sys.stdout.flush()


PLAIN_COLUMNS: Final = 160
"""Line width when the output is not a terminal."""
WRAPPED: Final = ("last seen", "client", "leads", "applied (lag)", "shards")
"""Columns whose cells may wrap on a narrow terminal."""
STYLES: Final = {ALIVE: "green", SUSPECT: "yellow", DEAD: "red"}
NOTED_KINDS: Final = (
    Kind.LINK_BROKEN,
    Kind.UNDER_REPLICATED,
    Kind.CANNOT_RESTART,
    Kind.RESTORING,
    Kind.UNCONFIRMED,
)
"""The findings that are listed among the warnings, whatever their severity."""
NODE_LABELS: Final = {
    Kind.DISK_FULL: "disk full",
    Kind.DISK_SLOW: "disk slow",
    Kind.SHEDDING_LOAD: "shedding load",
    Kind.PACING_WRITES: "pacing writes",
    Kind.CANNOT_RESTART: "cannot restart",
}


@cli_command(
    "shardkv status",
    "shardkv status --watch",
    "shardkv status --json | jq .groups",
    "shardkv status --events",
)
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
@click.option("--events", is_flag=True, help="Show the event log instead, oldest first.")
@click.option("--consistency", hidden=True, expose_value=False)  # it may precede any command
@cluster_options
def status(request: Request, watch: bool, events: bool) -> None:
    """Show the status of the cluster's nodes, groups and shards.

    For each node, shows its health, when it was last seen, and whether it is cordoned, draining or
    drained. For each group, shows the leader, term, applied indexes, replication lag, shard phases
    and migrations in progress. Request counts and latency cover the time since each node started.

    A node is ALIVE if it responds and SUSPECT if it does not. The controller leader polls every
    node once per second and declares it DEAD after 30 seconds without a response.

    "disk" is the size of the node's files. "hits" is the percentage of records that were read from
    memory, which holds the latest writes, instead of from LevelDB's tables.

    "shares" lists how many shards each node stores, that number as a multiple of an equal share,
    and how full its disk is.

    "balance" is the largest share that any node has, as a multiple of an equal share, followed by
    what rebalancing does next or why it does nothing. It does not affect the exit status.

    Exits with status 1 if a shard is not served, a group does not commit its writes, a node is
    unresponsive or could not restart, a replica is missing, stopped, cut off, behind or low on disk
    space, or a repair is blocked. The command reads one key from each group to check this. With
    --events, it exits with status 0.
    """
    try:
        if events:
            run(show_events(request, watch=watch))
            return
        problems = run(_watch(request) if watch else _show_once(request))
    except Interrupted:
        if watch:
            return  # Ctrl-C is the normal way to exit.
        raise
    if problems:
        raise refused("; ".join(problems))


async def _show_once(request: Request) -> list[str]:
    async with connect_cluster(request, "status") as conn:
        snapshot = await _fetch_status_view(conn)
        if any(one.severity is ERROR and one.group is not None for one in snapshot.findings):
            # A migration, a leader change or a restart causes brief errors, so check again.
            await asyncio.sleep(WATCH_SECONDS)
            snapshot = await _fetch_status_view(conn)
        elif any(one.kind is Kind.NODE_DOWN for one in snapshot.findings):
            # On a busy machine, a node or this process can miss a single deadline.
            snapshot = await _fetch_status_view(conn)
    _print_view(request, snapshot)
    return texts(snapshot.findings, ERROR)


async def _watch(request: Request) -> list[str]:
    async with connect_cluster(request, "status") as conn:
        console = Console()
        # On other outputs, `Live` prints nothing until it exits.
        redraws = console.is_terminal and not (console.is_dumb_terminal or request.as_json)
        with Live(console=console, auto_refresh=False) if redraws else nullcontext() as live:
            while True:
                snapshot = await _fetch_status_view(conn)
                if live is None:
                    _print_view(request, snapshot)
                else:
                    live.update(snapshot.render(), refresh=True)
                await asyncio.sleep(WATCH_SECONDS)


def _print_view(request: Request, snapshot: "StatusView") -> None:
    if request.as_json:
        print_json(snapshot.as_json())
    else:
        Console(width=None if Console().is_terminal else PLAIN_COLUMNS).print(snapshot.render())


async def _fetch_status_view(conn: ClusterConnection) -> "StatusView":
    """Query the status of all nodes, and read one key from every group."""
    found = await conn.survey()
    nodes, request = addresses_of(found.seen), DetailsRequest(locks=1)
    observed, hint_queues, settings, details = await asyncio.gather(
        observe(conn.transport, found, parts=ReportRequest(storage=1)),
        hinted_writes_by_node(conn, found),
        call_nodes(conn.transport, {at: at for at in nodes.values()}, SETTINGS, NodeSettings),
        call_nodes(conn.transport, nodes, DETAILS, NodeDetails, request=request),
    )
    unchecked = [one for node, one in details.items() if node not in observed.self_checks]
    warnings = [
        *observed.warnings,
        *(text for queue in hint_queues.values() for text in queue.warnings),
        *(text for one in unchecked for text in one.warnings),
        *write_quorum_mismatches(found, settings),
        *prefix_mismatches(hint_queues),
        *upgrade_warnings(observed.progress),
    ]
    alarms = [text for one in details.values() for text in one.alarms]
    return StatusView(
        observed._replace(alarms=alarms, warnings=warnings),
        locks=[one.locks for one in details.values() if one.locks is not None],
        hint_queues=hint_queues,
        at=datetime.now().astimezone(),
    )


class StatusView:
    """A point-in-time view of the cluster, built from the nodes' responses.

    Args:
        observed: The nodes' statuses and the other evidence of their health.
        locks: The locks in the groups that each node leads.
        hint_queues: Undelivered hinted writes, by node name.
        at: The current time.
    """

    def __init__(
        self,
        observed: Observation,
        *,
        locks: Sequence[Locks] = (),
        hint_queues: Mapping[str, HintQueueStatus] = MappingProxyType({}),
        at: datetime,
    ) -> None:
        found, report = observed.survey, observed.report
        self.observed, self.findings = observed, diagnose(observed)
        self.shares = node_shares(found.view, found.seen)
        self.migration = migration_json(found.view, found.seen, observed.progress)
        self.report = report
        self.at = at
        self.nodes = [status for status in found.seen.values() if status is not None]
        self.hint_queues = hint_queues
        noted = [one for one in self.findings if one.severity is WARNING or one.kind in NOTED_KINDS]
        self.warnings = texts(noted, ERROR, PENDING, WARNING)
        self.spare = spare_node_advice(found.view, self.nodes)
        self.view = found.view
        self.states = {} if found.view is None else states_in(found.view.directory)
        self.totals = totals(one.load for one in observed.progress.values() if one.load)
        self.locks = locks
        self.clients = found.clients
        self.silent = {name: str(error) for name, error in found.silent.items()}
        self.liveness_by_node = node_liveness(
            [node.node for node in self.nodes], self.silent, report
        )
        running = {r.gid for node in self.nodes for r in node.replicas if not r.superseded}
        config = () if found.config is None else (CONTROLLER, *found.config.groups)
        self.gids = sorted(running.union(config))  # All nodes of a group may be unresponsive.
        self.unjoined = running.difference(config) if config else set()
        """Groups that are running but are not in the configuration."""

    def replicas(self, gid: int) -> list[tuple[NodeStatus, ReplicaStatus]]:
        """Return a group's replicas, each with its node."""
        return [
            (node, replica)
            for node in self.nodes
            for replica in node.replicas
            if replica.gid == gid and not replica.superseded
        ]

    def leader(self, gid: int) -> tuple[str | None, ReplicaStatus | None]:
        """Return the node and the replica that lead a group, or None for both."""
        return leader_of(gid, self.observed.survey.seen) or (None, None)

    def as_json(self) -> dict[str, Any]:
        """Convert the view to JSON."""
        return {
            "cluster": self.nodes[0].cluster.hex() if self.nodes else None,
            "config": max((node.config_number for node in self.nodes), default=0),
            "nodes": [
                {
                    "node": node.node,
                    "state": node.state,
                    "health": ALIVE,
                    "placement": self._placement(node.node),
                    "last_seen": last_seen(NodeLiveness(node.node, ALIVE, 0.0), self.at),
                    "version": node.version,
                    "pid": node.pid,
                    "uptime_seconds": node.uptime_ms / 1000,
                    "client": node.client,
                    "peer": node.peer,
                    "http": node.http,
                    **storage_json(self.observed.progress.get(node.node)),
                    **share_json(self.shares.get(node.node), self.observed.progress.get(node.node)),
                    "kept": hinted_writes_json(self.hint_queues.get(node.node)),
                    **_credentials_json(self.observed.self_checks.get(node.node)),
                }
                for node in self.nodes
            ],
            "silent": self.silent,
            "placement": {node: self._placement(node) for node in self.states},
            "outage": self.observed.survey.outage_reason() or None,
            "not_served": list(self.observed.unserved.values()),
            "differences": list(dict.fromkeys(self.observed.alarms)),
            "warnings": self.warnings,
            "findings": [one._asdict() for one in self.findings],
            "health": liveness_json(self.liveness_by_node, self.at),
            "requests": totals_json(self.totals),
            "served": dict(zip(("shards", "of"), self._served_counts(), strict=True)),
            "locks": dict(zip(("held", "waiting"), self._lock_counts(), strict=True)),
            "healing": health_json(self.report) if self.report is not None else None,
            "balance": balance_json(self.report),
            "activity": activity_json(self.report),
            "migration": self.migration,
            "groups": [self._group_json(gid) for gid in self.gids],
        }

    def _group_json(self, gid: int) -> dict[str, Any]:
        leader, status = self.leader(gid)
        return {
            "gid": gid,
            "leader": leader,
            "term": status and status.term,
            "commit": status and status.commit,
            "config": status and status.config_number,
            "voters": status and [member.node for member in status.voters],
            "learners": status and [member.node for member in status.learners],
            "lost": status and [member.node for member in status.lost],
            "changing": status and bool(status.outgoing),
            "shards": status
            and {
                phase: [shard.shard for shard in status.shards if shard.phase == phase]
                for phase in sorted({shard.phase for shard in status.shards})
            },
            "copies": status
            and [
                {
                    "shard": shard.shard,
                    "from": shard.peer,
                    "progress": shard.progress,
                    "bytes_left": shard.bytes_left,
                    "bytes_per_second": shard.bytes_per_second,
                }
                for shard in status.shards
                if shard.phase == "arriving"
            ],
            "replicas": [
                {
                    "node": node.node,
                    "replica": replica.replica,
                    "role": replica.role,
                    "term": replica.term,
                    "applied": replica.applied,
                    "lag": _lag(replica, status),
                    "log_bytes": replica.log_bytes,
                    "stopped": replica.stopped or None,
                }
                for node, replica in self.replicas(gid)
            ],
        }

    def render(self) -> Group:
        """Render the view as summary lines and tables."""
        config = max((node.config_number for node in self.nodes), default=0)
        cluster = self.nodes[0].cluster.hex() if self.nodes else "unknown"
        served, shards = self._served_counts()
        at = self.at.astimezone(UTC)
        lines = [
            f"cluster {cluster}, configuration {config}, at {at:%Y-%m-%d %H:%M:%SZ}",
            f"{format_health(self.liveness_by_node)}; {served} of {shards} shards served",
            format_requests(self.totals, len(self.liveness_by_node)),
        ]
        if self.report is not None and self.report.balance is not None:
            lines.append(_balance_line(self.report.balance, self.report.planned_steps))
        if (locks := self._lock_counts()) != (0, 0):
            held, waiting = counted(locks[0], "lock"), counted(locks[1], "client")
            lines.append(f"{held} held, {waiting} waiting")
        if prefixes := prefixes_of(self.hint_queues.values()):
            lines.append(f"hinted handoff prefixes: {', '.join(prefixes)}")
        errors = texts([one for one in self.findings if one.kind is not Kind.NODE_DOWN], ERROR)
        notices = [WrappedLine(line, "red") for line in errors]
        notices += [WrappedLine(line, "yellow") for line in self.warnings if line not in errors]
        notices += [WrappedLine(self.spare)] if self.spare else []
        notices += map(WrappedLine, self._activity_lines())
        tables = [self._node_table(), *([self._share_table()] if self.shares else [])]
        checks = self.observed.self_checks
        if any(one.certificate_expiry or one.accepts_two_secrets for one in checks.values()):
            tables.append(_credentials_table(checks))
        return Group(*map(WrappedLine, lines), *notices, Text(), *tables, self._group_table())

    def _activity_lines(self) -> list[str]:
        """Return the steps that are in progress or planned, and the progress and pace of moves."""
        lines = []
        if self.report is not None and (summary := self.report.summary) is not None:
            lines += [f"repair: {line}" for line in summary.repairs]
            lines += [f"rebalancing: {line}" for line in summary.rebalancing]
        if (migration := self.migration) is not None:
            shards = counted(migration["shards"], "shard")
            seconds = migration["seconds_left"]
            left = "" if seconds is None else f", about {duration_text(seconds)} left"
            lines.append(f"migration: {migration['arrived']} of {shards} done{left}")
        budgets = {node: one.moves.budget_percent for node, one in self.observed.progress.items()}
        if any(percent != MOVE_BUDGET_PERCENT for percent in budgets.values()):
            each = ", ".join(f"{node} {percent}%" for node, percent in budgets.items())
            lines.append(f"move budget (default {MOVE_BUDGET_PERCENT}%): {each}")
        return lines

    def _lock_counts(self) -> tuple[int, int]:
        """Return the number of held locks and the number of waiting clients."""
        return sum(one.held for one in self.locks), sum(one.waiting for one in self.locks)

    def _served_counts(self) -> tuple[int, int]:
        """Return the number of served shards and the total number of shards."""
        found = self.observed.survey
        failing = {one.group for one in self.findings if one.kind in UNAVAILABLE}
        # A group that lacks some of its shards still serves the others.
        incomplete = unserved_shards(found.config, found.seen) if found.config else {}
        served = shards_served(found.config, found.seen, failing.difference(incomplete))
        return len(served), max((node.nshards for node in self.nodes), default=0)

    def _node_table(self) -> Table:
        versions = sorted({node.version for node in self.nodes})
        title = f"nodes, version {versions[0]}" if len(versions) == 1 else "nodes"
        columns = ("node", "health", "last seen", "client", "pid", "up", "disk", "hits", "leads")
        table = _table(title, columns)
        if len(versions) > 1:
            table.add_column("version", no_wrap=True)
        by_node = {liveness.node: liveness for liveness in self.liveness_by_node}
        for node in self.nodes:
            leads = [str(replica.gid) for replica in node.replicas if replica.leads]
            state = "" if node.state == "running" else node.state
            table.add_row(
                node.node,
                self._health_cell(by_node[node.node], state),
                format_last_seen(by_node[node.node], self.at),
                Text(node.client),  # Prevent Rich from parsing [fd00::1]:7400 as markup.
                str(node.pid),
                _clock_time(node.uptime_ms // 1000),
                *_format_storage(self.observed.progress.get(node.node, NodeReport()).storage),
                " ".join(leads),
                *([node.version] if len(versions) > 1 else []),
            )
        for name in self.silent:
            liveness = by_node[name]
            client = self.clients.get(name, name)
            table.add_row(
                Text(name),
                self._health_cell(liveness, ""),
                format_last_seen(liveness, self.at),
                Text(client),
            )
        return table

    def _share_table(self) -> Table:
        table = _table("\nshares", ("node", "shards", "share", "disk used"))
        for name, share in self.shares.items():
            disk = self.observed.progress.get(name, NodeReport()).space
            table.add_row(
                Text(name),
                str(share.shards),
                "" if share.ratio is None else f"{share.ratio:.2f}x",
                "" if disk is None else _format_disk(disk),
            )
        return table

    def _placement(self, node: str) -> str | None:
        return placement_of(self.view, node, self.hint_queues.get(node))

    def _health_cell(self, liveness: NodeLiveness, state: str) -> Text:
        """Return a node's health, and any unusual process, placement, disk or load state."""
        service = self._placement(liveness.node)
        if service == NodeState.ACTIVE.label:
            service = ""
        elif service == NodeState.DRAINED.label and self.states[liveness.node] is NodeState.VACATED:
            service += " (implicit)"
        words = Text(liveness.state, style=STYLES[liveness.state])
        labels = dict(NODE_LABELS)
        check = self.observed.self_checks.get(liveness.node, SelfCheck())
        if has_data_file_problems(check.rehearsal):
            labels[Kind.DISK_FULL] = "rejects writes"
        found = [labels.get(one.kind) for one in self.findings if one.node == liveness.node]
        notes = dict.fromkeys((state, service, *found))
        return words.append("".join(f", {note}" for note in notes if note))

    def _group_table(self) -> Table:
        table = _table("\ngroups", ("group", "leader", "term", "config", "applied (lag)", "shards"))
        for gid in self.gids:
            leader, status = self.leader(gid)
            table.add_row(
                "controller" if gid == 0 else str(gid),
                leader or "[red]none[/red]",
                str(status.term) if status is not None else "",
                str(status.config_number) if status is not None and gid else "",
                Text(", ".join(self._format_members(gid, status))),
                Text(_format_shards(status, is_unjoined=gid in self.unjoined)),
            )
        return table

    def _format_members(self, gid: int, leader: ReplicaStatus | None) -> list[str]:
        learners = {member.node for member in leader.learners} if leader is not None else set()
        words = []
        for node, replica in self.replicas(gid):
            lag = _lag(replica, leader)
            word = f"{node.node} {replica.applied}" + (f" (-{lag})" if lag else "")
            if replica.stopped:
                word += " stopped"
            words.append(word + (" learner" if node.node in learners else ""))
        running = {node.node for node, _ in self.replicas(gid)}
        named = (*leader.voters, *leader.learners) if leader is not None else ()
        words += [
            f"{member.node} {'unresponsive' if member.node in self.silent else 'missing'}"
            for member in named
            if member.node not in running
        ]
        return words


def _balance_line(balance: BalanceReport, planned_steps: Sequence[str]) -> str:
    """Return the peaks, and the first note that is not among the planned steps."""
    notes = notes_not_in(balance, planned_steps)
    more = [f"{len(notes) - 1} more in `shardkv ctl plan`"] if len(notes) > 1 else []
    return "; ".join([format_peaks(balance), *notes[:1], *more])


def _table(title: str, columns: Sequence[str]) -> Table:
    table = Table(title=title, title_justify="left", box=None, pad_edge=False)
    for column in columns:
        table.add_column(column, no_wrap=column not in WRAPPED, overflow="fold")
    return table


def _credentials_table(checks: Mapping[str, SelfCheck]) -> Table:
    table = _table("\ncredentials", ("node", "certificate expires", "accepts two secrets"))
    for node, check in checks.items():
        expiry = _certificate_expiry(check)
        table.add_row(
            Text(node),
            "" if expiry is None else f"{expiry:%Y-%m-%d %H:%M:%SZ}",
            "yes" if check.accepts_two_secrets else "no",
        )
    return table


def _credentials_json(check: SelfCheck | None) -> dict[str, Any]:
    expiry = None if check is None else _certificate_expiry(check)
    return {
        "certificate_expires": None if expiry is None else f"{expiry:%Y-%m-%dT%H:%M:%SZ}",
        "accepts_two_secrets": None if check is None else bool(check.accepts_two_secrets),
    }


def _certificate_expiry(check: SelfCheck) -> datetime | None:
    if not check.certificate_expiry:
        return None
    # On Windows, `fromtimestamp` rejects the year 9999, which means "no expiry".
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=check.certificate_expiry)


def _format_storage(stored: NodeStorage | None) -> tuple[str, str]:
    """Format a node's disk usage and the percentage of reads served from memory."""
    if stored is None:
        return "", ""
    hits = "" if stored.hit_percent is None else f"{stored.hit_percent:.0f} %"
    return decimal(stored.stored_bytes, separator=""), hits


def _clock_time(seconds: int) -> str:
    """Format an uptime as `H:MM:SS`. With `duration_text`, the table would not fit 80 columns."""
    return f"{seconds // 3600}:{seconds // 60 % 60:02d}:{seconds % 60:02d}"


def _format_disk(disk: NodeDisk) -> str:
    return f"{disk.used_percent:.0f} % of {decimal(disk.total_bytes, separator='')}"


def _lag(replica: ReplicaStatus, leader: ReplicaStatus | None) -> int:
    """Return how far a replica's applied index is behind the leader's commit index."""
    return max(0, leader.commit - replica.applied) if leader is not None else 0


def _format_shards(leader: ReplicaStatus | None, *, is_unjoined: bool) -> str:
    if leader is None or leader.gid == 0:
        return ""
    if is_unjoined and not leader.shards:
        return "idle"
    counts = Counter(shard.phase for shard in leader.shards)
    words = [f"{counts[phase]} {phase}" for phase in sorted(counts, key=lambda p: -counts[p])]
    moving = [
        f"{shard.shard} from {shard.peer} ({_format_transfer(shard)})"
        for shard in leader.shards
        if shard.phase == "arriving"
    ]
    return ", ".join(words or ["none"]) + (f"; migrating {', '.join(moving[:4])}" if moving else "")


def _format_transfer(shard: ShardStatus) -> str:
    """Format the transfer progress of an incoming shard."""
    if not shard.bytes_per_second:
        return shard.progress
    left, rate = shard.bytes_left / 2**20, shard.bytes_per_second / 2**20
    return f"{shard.progress}, {left:.1f} MiB left, {rate:.1f} MiB/s"
