"""`shardkv ctl explain` and `plan`: cluster diagnostics and the self-healing plan.

Explanations are built from the node statuses, the latest configuration and the controller leader's
health report. Missing information is reported as unknown and never guessed.
"""

import asyncio
import os
import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import click

from shardctrler.errors import ShardCtrlerError
from shardctrler.types import CONTROLLER, NO_GROUP, ShardConfig, ShardId
from shardkv.cli.connection import (
    ClusterConnection,
    on_cluster,
)
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import refused
from shardkv.cli.request import print_result
from shardkv.cluster.admin.replication_factor import spare_node_advice
from shardkv.common.routing import SlotRouting
from shardkv.diagnosis.balance import balance_json, format_peaks, notes_not_in
from shardkv.diagnosis.reports import fetch_health_report
from shardkv.diagnosis.shard_availability import describe_unserved
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import (
    HealthReport,
    MemberStatus,
    NodeHealth,
    NodeStatus,
    PlanSummary,
    Remark,
    ReplicaStatus,
    Statuses,
    leader_of,
)
from shardkv.util.text import quoted, with_verb

LAG_ENTRIES: Final = 100
"""Members that lag by more than this many entries are mentioned in explanations."""

_SHARD: Final = re.compile(r"s(0|[1-9][0-9]{0,8})", re.ASCII)
_GROUP: Final = re.compile(r"g?(0|[1-9][0-9]{0,9})", re.ASCII)


class Target(NamedTuple):
    """The object to explain."""

    kind: str  # "shard", "group", "node" or "key"
    name: str  # a decimal number, a node name, or a key as typed

    @property
    def number(self) -> int:
        return int(self.name)


class Explanation(NamedTuple):
    """A target's one-word state and location, with one line of text for each relevant fact."""

    target: Target
    state: str
    healthy: bool
    where: Mapping[str, object]
    lines: tuple[str, ...]


def parse_target(text: str) -> Target:
    """Parse the target of `ctl explain`.

    `s12` is a shard, `g3` or `3` is a group (0 is the controller), `key:user/1` is a key, and
    anything else is a node name. `node:s12` selects a node whose name looks like a shard or group.
    """
    if text.startswith("node:"):
        return Target("node", text.removeprefix("node:"))
    if text.startswith("key:"):
        return Target("key", text.removeprefix("key:"))
    if found := _SHARD.fullmatch(text):
        return Target("shard", found[1])
    if found := _GROUP.fullmatch(text):
        return Target("group", found[1])
    return Target("node", text)


class Explainer:
    """Build explanations from one survey of the cluster.

    Args:
        seen: The status of every known node, or None for a node that did not respond.
        config: The latest configuration, or None if the controller did not respond.
        report: The controller leader's health report, or None if there is no leader.
        gids: The groups in the last known configuration.
        outages: For each group without a responsive leader, the cause and the remedy.
    """

    def __init__(
        self,
        seen: Statuses,
        config: ShardConfig | None,
        report: HealthReport | None,
        gids: tuple[int, ...] = (),
        outages: Mapping[int, str] = MappingProxyType({}),
    ) -> None:
        self._outages = outages
        self._seen = seen
        self._config = config
        self._report = report
        self._known = gids
        summary = (report and report.summary) or PlanSummary()
        self._step, self._problems = summary.step or Remark(""), summary.problems
        self._health: Mapping[str, NodeHealth] = {
            node.node: node for node in (report.nodes if report is not None else ())
        }

    def explain(self, target: Target) -> Explanation:
        """Explain a target.

        Raises:
            Failure: The target does not exist. The message lists the valid ones.
        """
        match target.kind:
            case "shard":
                return self._explain_shard(target)
            case "key":
                return self._explain_key(target)
            case "group":
                return self._explain_group(target)
            case _:
                return self._explain_node(target)

    # Keys and shards

    def _explain_key(self, target: Target) -> Explanation:
        """Explain the shard that owns a key, without checking whether the key exists."""
        key = os.fsencode(target.name)  # the same encoding that `put` uses
        if not key:
            raise refused("the key must not be empty; use key:NAME")
        shard = SlotRouting(self._nshards())(key)
        found = self._explain_shard(Target("shard", str(shard)))
        return found._replace(lines=(f"the key {quoted(key)} belongs to this shard", *found.lines))

    def _nshards(self) -> int:
        """Return the shard count, which every node knows even if the controller is unavailable."""
        if self._config is not None:
            return len(self._config.shards)
        known = next((status.nshards for status in self._seen.values() if status is not None), 0)
        if not known:
            raise refused("cannot determine the number of shards because no node is responding")
        return known

    def _explain_shard(self, target: Target) -> Explanation:
        config, shard = self._config, target.number
        if config is None:
            return self._explain_without_config(target)
        if shard >= len(config.shards):
            raise refused(
                f"shard {shard} does not exist; valid shards are 0 to {len(config.shards) - 1}"
            )
        gid, holder = config.shards[shard], config.holder(ShardId(shard))
        where: dict[str, object] = {
            "group": int(gid) or None,
            "config": int(config.number),
            "rows": int(holder),
        }
        if gid == NO_GROUP:
            lines = [
                f"config {config.number} does not assign the shard to a group, so it is unavailable"
            ]
            if holder != NO_GROUP:
                lines.append(
                    f"its data is parked on group {holder}; use `ctl move` to assign it to a group"
                )
            return Explanation(target, "parked", False, where, tuple(lines))
        found = leader_of(gid, self._seen)
        lines = [f"config {config.number} assigns the shard to group {gid}"]
        if found is None:
            lines.append(f"group {gid} has no leader, so the shard is unavailable")
            lines += self._outage(gid)
            return Explanation(target, "unserved", False, where, tuple(lines))
        leader, group = found
        where |= {"leader": leader, "nodes": [member.node for member in group.voters]}
        held = next((one for one in group.shards if one.shard == shard), None)
        state = held.phase if held is not None else "absent"
        match state:
            case "serving":
                lines.append(f"group {gid}, led by {leader}, serves the shard")
            case "arriving":
                assert held is not None
                served = self._source_serves(held.peer, shard)
                lines.append(
                    f"the shard is migrating from group {held.peer} (stage: {held.progress}); "
                    "until the transfer completes, "
                    + (f"group {held.peer} serves it" if served else "it is unavailable")
                )
            case "absent":
                lines.append(
                    f"group {gid} has applied config {group.config_number} but not yet "
                    f"{config.number}; it must first finish the migrations of its current "
                    "config"
                )
            case _:
                lines.append(f"the shard's phase on group {gid} is {state}")
        problems = self._group_problems(gid, leader, group)
        healthy = state == "serving" and not problems
        return Explanation(target, state, healthy, where, (*lines, *problems))

    def _source_serves(self, gid: int, shard: int) -> bool:
        found = leader_of(gid, self._seen)
        return found is not None and any(
            one.shard == shard and one.phase in ("serving", "moving") for one in found[1].shards
        )

    def _explain_without_config(self, target: Target) -> Explanation:
        """Locate a shard from the group leaders' statuses when the controller is unavailable."""
        holding = {
            gid: shard.phase
            for gid in self._gids()
            if (found := leader_of(gid, self._seen)) is not None
            for shard in found[1].shards
            if shard.shard == target.number
        }
        lines = ["the controller is not responding, so the shard's owner is unknown"]
        lines += [f"the shard's phase on group {gid} is {phase}" for gid, phase in holding.items()]
        lines += self._outage(CONTROLLER)
        return Explanation(target, "unknown", False, {"groups": list(holding)}, tuple(lines))

    # Groups

    def _gids(self) -> list[int]:
        answered = [status for status in self._seen.values() if status is not None]
        gids = {replica.gid for status in answered for replica in status.replicas}
        return sorted(gids | {*self._known, *(self._config.groups if self._config else ())})

    def _explain_group(self, target: Target) -> Explanation:
        gid = target.number
        holders = [node for node, status in self._seen.items() if status and status.replica(gid)]
        if gid not in self._gids():
            raise refused(
                f"group {gid} does not exist; known groups: {', '.join(map(str, self._gids()))}"
            )
        found = leader_of(gid, self._seen)
        if found is None:
            where: dict[str, object] = {"leader": None, "nodes": holders}
            lines = [f"responding replicas: {', '.join(holders) or 'none'}"]
            silent = [node for node, status in self._seen.items() if status is None]
            if silent:
                lines.append(with_verb(silent, "is not responding", "are not responding"))
            lines.append(
                "the group has no leader; a majority of its voters must be up and able to "
                "reach each other"
            )
            lines += self._outage(gid)
            return Explanation(target, "leaderless", False, where, tuple(lines))
        leader, group = found
        problems = self._group_problems(gid, leader, group)
        where = {
            "leader": leader,
            "nodes": [member.node for member in group.voters],
            "term": group.term,
            "shards": len(group.shards),
        }
        lines = [f"led by {leader} in term {group.term}; voters on {_names(group.voters)}"]
        if gid:
            lines.append(f"holds {len(group.shards)} shards, in config {group.config_number}")
            if self._config is not None and gid not in self._config.groups and not group.shards:
                nodes = ",".join(member.node for member in group.voters)
                lines.append(
                    f"the group is idle; run `shardkv ctl join {gid}={nodes}` to assign shards "
                    "to it"
                )
        if gid in self._step.gids:
            lines.append(f"next: {self._step.text}")
        state = "degraded" if problems else "whole"
        return Explanation(target, state, not problems, where, (*lines, *problems))

    def _outage(self, gid: int) -> list[str]:
        return [self._outages[gid]] if self._outages.get(gid) else []

    def _group_problems(self, gid: int, leader: str, group: ReplicaStatus) -> list[str]:
        """Return one line for each problem of a group."""
        lines = []
        if group.outgoing:
            lines.append(
                f"the voters are changing from {_names(group.outgoing)} to {_names(group.voters)}"
            )
        for member in group.learners:
            arriving = member.replica in group.promote
            lines.append(
                f"{member.node} is catching up and will then be promoted to voter"
                if arriving
                else f"{member.node} is a learner and does not vote"
            )
        for member in group.voters:
            lines += self._member_problems(gid, leader, group, member)
        return lines + [one.text for one in self._problems if gid in one.gids]

    def _member_problems(
        self, gid: int, leader: str, group: ReplicaStatus, member: MemberStatus
    ) -> list[str]:
        status = self._seen.get(member.node)
        if member in group.lost:
            return [
                f"{member.node} lost acknowledged log entries and no longer counts toward the "
                "quorum"
            ]
        if status is None:
            return [self._describe_unresponsive(member.node)]
        replica = status.replica(gid)
        if replica is None or replica.replica != member.replica:
            return [f"{member.node} is not running its replica"]
        if replica.stopped:
            return [f"the replica on {member.node} stopped: {replica.stopped}"]
        lag = group.commit - replica.applied
        if lag > LAG_ENTRIES and member.node != leader:
            return [f"{member.node} is {lag} entries behind the leader"]
        return []

    # Nodes

    def _explain_node(self, target: Target) -> Explanation:
        node = target.name
        status, health = self._seen.get(node), self._health.get(node)
        if node not in self._seen and health is None:
            known = ", ".join(self._seen) or "none"
            raise refused(
                f"unknown node {quoted(node)}; known nodes: {known}. To explain a key, use key:NAME"
            )
        member_of = [gid for gid in self._gids() if node in self._members(gid)]
        state = health.health if health is not None else "unknown"
        where: dict[str, object] = {"groups": member_of}
        lines = [f"member of groups {', '.join(map(str, member_of)) or 'none'}"]
        problems = []
        if status is not None:
            where |= {"client": status.client, "leads": _led_gids(status)}
            lines.insert(0, f"{status.state}, pid {status.pid}, clients connect at {status.client}")
            lines.append(f"leads groups {', '.join(map(str, _led_gids(status))) or 'none'}")
            problems += self._replica_problems(status, member_of)
        else:
            problems.append(self._describe_unresponsive(node))
        if self._report is None:
            unknown = "the node's health is unknown because the controller has no leader"
            problems.append("; ".join((unknown, *self._outage(CONTROLLER))))
        elif health is None:
            problems.append(
                "the node is unknown to the controller: it never registered or was forgotten"
            )
        else:
            if status is not None and health.health != "alive":
                problems.append(
                    "the node responds to this command, but the controller leader cannot reach it"
                )
            if not health.has_disk_space:
                problems.append(
                    "free disk space is below free_percent_min, so the node rejects client writes, "
                    "or too low for a replica to catch up (or it lacks inodes or data files)"
                )
            if not health.is_disk_fast:
                problems.append(
                    "the disk has recently been slow, so no leadership is transferred to this node"
                )
        if node in self._step.nodes:
            lines.append(f"next: {self._step.text}")
        problems += [one.text for one in self._problems if node in one.nodes]
        healthy = not problems and state == "alive"
        return Explanation(target, state, healthy, where, (*lines, *problems))

    def _members(self, gid: int) -> list[str]:
        """Return a group's nodes according to its leader, or else its most up-to-date replica."""
        found = leader_of(gid, self._seen)
        replicas = [
            replica
            for status in self._seen.values()
            if status is not None
            for replica in status.replicas
            if replica.gid == gid and not replica.superseded
        ]
        latest = max(replicas, key=lambda one: (one.membership_at, one.last), default=None)
        newest = found[1] if found is not None else latest
        return [m.node for m in (*newest.voters, *newest.learners)] if newest is not None else []

    def _replica_problems(self, status: NodeStatus, member_of: list[int]) -> list[str]:
        lines = []
        for replica in status.replicas:
            if replica.superseded:
                lines.append(
                    f"the node still has a replica of the former group {replica.gid}; to "
                    f"delete it, run: shardkv ctl retire {replica.gid} {status.node} --cluster ID"
                )
            elif replica.stopped:
                lines.append(f"its replica of group {replica.gid} stopped: {replica.stopped}")
            elif replica.gid not in member_of and leader_of(replica.gid, self._seen) is not None:
                lines.append(
                    f"the node still has a replica that was removed from group {replica.gid}"
                )
        return lines

    def _describe_unresponsive(self, node: str) -> str:
        health = self._health.get(node)
        if health is None or self._report is None:
            return f"{node} is not responding"
        seconds = health.silent_ms // 1000
        grace = self._report.grace_ms // 1000
        text = f"{node} is {health.health}: it has not responded to the controller leader for "
        text += f"{seconds} s"
        if not health.silent_ms:
            return (
                f"{node} is not responding to this command, but the controller leader can reach it"
            )
        if not self._report.heal:
            return f"{text}; self-healing is disabled (heal: false)"
        if seconds < grace:
            return f"{text}; after {grace} s, its replicas will be re-created on other nodes"
        return text


def _led_gids(status: NodeStatus) -> list[int]:
    return [replica.gid for replica in status.replicas if replica.leads]


def _names(members: tuple[MemberStatus, ...]) -> str:
    return ", ".join(member.node for member in members)


HEALTH_SECONDS: Final = 1.0
PLAN_ATTEMPTS: Final = 4
"""Attempts to fetch the plan, because a new controller leader first has to poll all nodes."""
UNSERVED: Final = ("unserved", "leaderless", "unknown")
"""States that mean that the target is unavailable or its state is unknown."""
CONFIG_SECONDS: Final = 3.0


@cli_command(
    "shardkv ctl plan",
    "shardkv ctl plan --json",
)
@on_cluster()
async def plan(conn: ClusterConnection) -> None:
    """Show the cluster's next self-healing step, and what prevents further steps.

    The controller leader plans and runs these steps once per second, unless `heal: false` is set on
    that node.

    "balance" shows the largest share of the shards, the load and the data that any node has, as a
    multiple of an equal share. Load and data appear only while they are large enough to matter.

    Exits with status 1 if the controller has no leader, in which case self-healing is paused.
    """
    for _ in range(PLAN_ATTEMPTS):
        found = await conn.survey()
        report = await fetch_health_report(conn.transport, found.seen)
        if report is not None or leader_of(CONTROLLER, found.seen) is None:
            break
        await asyncio.sleep(HEALTH_SECONDS)
    if report is None:
        raise refused(explain_missing_plan(found))
    faults = [*(await describe_unserved(conn.transport, found.config, found.seen)).values()]
    idle = spare_node_advice(found.view, [*filter(None, found.seen.values())])
    details = {**health_json(report), "not_served": faults, "balance": balance_json(report)}
    print_result(conn.request, details, [*faults, *plan_lines(report), *filter(None, [idle])])


def explain_missing_plan(found: Survey) -> str:
    """Return the reason that no self-healing plan is available."""
    outage = next((one for one in found.outages if one.gid == CONTROLLER), None)
    if outage is not None and not outage.leader:
        reason = found.outage_reason(CONTROLLER)
        return f"the controller has no leader, so self-healing is paused; {reason}"
    leader = leader_of(CONTROLLER, found.seen)
    name = outage.leader if outage else leader and leader[0]
    if not name:
        return "none of the responding nodes has a controller replica; try another endpoint"
    why = f" ({found.silent[name]})" if name in found.silent else ""
    return f"{name} is the controller leader but did not report its plan{why}"


@cli_command(
    "shardkv ctl explain s12        # a shard",
    "shardkv ctl explain 3          # a group (or g3); 0 is the controller",
    "shardkv ctl explain n2         # a node; use node:s1 if the name is ambiguous",
    "shardkv ctl explain key:user/7 # the shard that owns a key",
)
@click.argument("target", metavar="SHARD|GID|NODE|key:KEY")
@on_cluster()
async def explain(conn: ClusterConnection, target: str) -> None:
    """Show the location and health of a key, shard, group or node, and explain any problems.

    Exits with status 1 if the target does not exist, is unavailable or is in an unknown state.
    """
    survey = await conn.survey()
    report = await fetch_health_report(conn.transport, survey.seen)
    seconds = min(CONFIG_SECONDS, conn.request.timeout)
    try:
        config = (await conn.controller.newest(timeout=seconds)).config
    except ShardCtrlerError:
        config = None  # The explanation reports this.
    last = survey.config if config is None else config
    gids = tuple(map(int, last.groups)) if last is not None else ()
    outages = {outage.gid: survey.outage_reason(outage.gid) for outage in survey.outages}
    explainer = Explainer(survey.seen, config, report, gids, outages)
    (kind, name), state, healthy, where, lines = explainer.explain(parse_target(target))
    details = {kind: name, "state": state, "healthy": healthy, "where": where, "why": lines}
    print_result(conn.request, details, [f"{kind} {name}: {state}", *(f"  {x}" for x in lines)])
    if state in UNSERVED:
        raise refused(f"{kind} {name} is {state}: {lines[-1]}")


def health_json(report: HealthReport) -> Mapping[str, Any]:
    """Convert a health report to JSON."""
    return {
        "heal": bool(report.heal),
        "grace_seconds": report.grace_ms / 1000,
        "watched_seconds": report.watched_ms / 1000,
        "nodes": {
            node.node: {
                "health": node.health,
                "silent_seconds": node.silent_ms / 1000,
                "roomy": bool(node.has_disk_space),
                "quick": bool(node.is_disk_fast),
                "leads": node.leads,
                "replicas": node.replicas,
            }
            for node in report.nodes
        },
        "step": report.step or None,
        "why": list(report.why),
        "done": list(report.done),
    }


def disk_problems(node: NodeHealth) -> tuple[str, ...]:
    """Return a label for each of a node's disk problems."""
    full = () if node.has_disk_space else ("disk full",)
    return full if node.is_disk_fast else (*full, "disk slow")


def plan_lines(report: HealthReport) -> list[str]:
    """Format the next step and its obstacles, the balance, the nodes and the recent steps."""
    lines = [f"next: {report.step or 'nothing'}"]
    lines += [f"  {line}" for line in report.why]
    if (balance := report.balance) is not None:
        lines.append(format_peaks(balance))
        if report.heal:  # Otherwise the plan has already said that everything is disabled.
            lines += [f"  {note}" for note in notes_not_in(balance, (report.step, *report.why))]
    for node in report.nodes:
        silence = [f"unresponsive for {node.silent_ms // 1000} s"] if node.silent_ms >= 1000 else []
        health = ", ".join([node.health, *silence, *disk_problems(node)])
        lines.append(f"{node.node} {health}: {node.replicas} replicas, leads {node.leads}")
    lines += [f"done: {line}" for line in report.done]
    return lines
