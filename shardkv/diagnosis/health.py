"""The one diagnosis behind every health signal. This module performs no I/O.

`shardkv status`, `ctl wait`, the Helm hook, the readiness checks, the metrics and the web UI each
build an `Observation` and filter what `diagnose` finds in it. The rules ask for evidence of
progress, so they hold whatever the cause of a fault is:

- A follower's `age_ms` (`raft/host/staleness.py`) falls only when the follower has asked its leader
  for the commit index, received the answer and applied that index. It grows if either direction of
  the link fails, or if heartbeats arrive and entries do not, even in an idle group.
- A leader reports how long an entry of its log has been waiting to be committed and applied.

Both need `STALL_SECONDS` to tell a fault from a delay. A caller that is about to stop a node cannot
accept evidence of that age, and adds a `Confirmation`.

Progress shows only that the open files and connections work. Whether they could be opened again is
the subject of each node's restart rehearsal, which arrives in its `SelfCheck`.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum, auto
from typing import Final, NamedTuple

from labrpc.errors import Refused
from raft.errors import LOST_DATA, UNREADABLE_DATA
from raft.types import GroupId
from shardctrler.settings import state_of
from shardctrler.types import CONTROLLER, RETIRED
from shardkv.diagnosis.replication import (
    desired_replication,
    under_replication_warning,
    voter_counts,
)
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import (
    HealthReport,
    NodeHealth,
    NodeStatus,
    ReplicaStatus,
    Statuses,
    leader_of,
    leaders_of,
)
from shardkv.protocol.monitoring import DEBT_CAUSES, NodeReport
from shardkv.protocol.self_check import SelfCheck, has_data_file_problems
from shardkv.util.text import shown

STALL_SECONDS: Final = 10.0
"""How long an entry may wait to be applied, and how far a follower may be behind its leader."""
LAG_ENTRIES_MAX: Final = 5_000
"""A replica with more committed entries left to apply is still catching up."""


class Severity(StrEnum):
    """The effect of a finding."""

    ERROR = auto()  # `status` fails, and `ctl wait` waits
    PENDING = auto()  # it is not safe to stop a node, so `ctl wait` waits
    WARNING = auto()


class Kind(StrEnum):
    """What was found."""

    NODE_DOWN = auto()
    NODE_STARTING = auto()
    NO_CONFIGURATION = auto()
    DISK_FULL = auto()
    DISK_SLOW = auto()
    SHEDDING_LOAD = auto()
    PACING_WRITES = auto()
    LINK_BROKEN = auto()
    NO_LEADER = auto()
    LOG_STALLED = auto()
    NOT_SERVED = auto()
    MEMBERSHIP_CHANGE = auto()
    UNDER_REPLICATED = auto()
    REPAIR_BLOCKED = auto()
    REPLICA_MISSING = auto()
    REPLICA_STOPPED = auto()
    REPLICA_CUT_OFF = auto()
    REPLICA_BEHIND = auto()
    UNCONFIRMED = auto()
    ALARM = auto()
    CANNOT_RESTART = auto()
    RESTORING = auto()
    NODE_WARNING = auto()


ERROR, PENDING, WARNING = Severity.ERROR, Severity.PENDING, Severity.WARNING
UNAVAILABLE: Final = (Kind.NO_LEADER, Kind.LOG_STALLED, Kind.NOT_SERVED)
"""The kinds that mean that a group does not serve its clients."""


class Finding(NamedTuple):
    """One problem, with the node and the group that it affects, if any."""

    kind: Kind
    severity: Severity
    text: str
    node: str = ""
    group: int | None = None


class Confirmation(NamedTuple):
    """The evidence gathered since an earlier observation."""

    before: Statuses
    probed: Mapping[str, Collection[int]]
    """The groups whose replica passed `Replica.probe`, by node."""


class Observation(NamedTuple):
    """What a caller knows about the cluster. Only the survey is required."""

    survey: Survey
    progress: Mapping[str, NodeReport] = {}  # by node
    report: HealthReport | None = None
    unserved: Mapping[int, str] = {}  # see `describe_unserved`
    broken_links: Sequence[tuple[str, str]] = ()  # the target is "" if the source did not reply
    alarms: Sequence[str] = ()
    warnings: Sequence[str] = ()
    confirmation: Confirmation | None = None
    synced: Collection[int] | None = None
    """Set only if a node observes just itself: its groups that have caught up since it started."""
    self_checks: Mapping[str, SelfCheck] = {}  # by node


def texts(findings: Iterable[Finding], *severities: Severity) -> list[str]:
    """Return the distinct texts of the findings that have one of these severities."""
    return list(dict.fromkeys(one.text for one in findings if one.severity in severities))


def diagnose(observed: Observation) -> list[Finding]:
    """Return everything that is wrong, nodes first."""
    survey, report = observed.survey, observed.report
    found = list(_silent_nodes(survey))
    for status in filter(None, survey.seen.values()):
        found += _node(status, observed)
        found += _rehearsal(status.node, observed)
        if observed.synced is not None:
            found += _local_replicas(status, observed, observed.synced)
    if observed.synced is None:
        found += _groups(observed)
    found += _replication(observed)
    if report is not None and not report.heal:
        found += _manual_repairs(found)
    for source, to in observed.broken_links:
        text = f"{source} cannot reach the peer or client port of {to}"
        if not to:
            text = f"{source} did not report which nodes it can reach"
        found.append(Finding(Kind.LINK_BROKEN, PENDING, text, to or source))
    found += _node_warnings(observed)
    warnings = list(observed.warnings)
    if report is not None:  # Without a summary, any of the healer's reasons may matter.
        warnings[:0] = report.why if report.summary is None else report.summary.at_risk
    found += [Finding(Kind.ALARM, ERROR, text) for text in observed.alarms]
    found += [Finding(Kind.ALARM, WARNING, text) for text in warnings]
    return found


def _manual_repairs(found: Sequence[Finding]) -> list[Finding]:
    """Return the commands that do the work of a disabled healer."""
    errors = [one for one in found if one.severity is ERROR]
    nodes = dict.fromkeys(one.node for one in errors if one.kind is Kind.REPLICA_MISSING)
    commands = [f"`shardkv ctl replace {node} {node}`" for node in nodes]
    if any(one.kind is Kind.UNDER_REPLICATED for one in errors):
        commands.append("`shardkv ctl add-replica GID NODE` for a group with too few replicas")
    text = f"self-healing is off, so run {' and '.join(commands)}"
    return [Finding(Kind.REPAIR_BLOCKED, ERROR, text)] if commands else []


def _silent_nodes(survey: Survey) -> Iterator[Finding]:
    commands = survey.commands
    for node in dict.fromkeys((*survey.seen, *survey.silent)):
        if survey.seen.get(node) is None:
            text = f"{node} is not responding"
            if isinstance(error := survey.silent.get(node), Refused):
                text = f"{node} rejected this command: {error.message}"
            elif node in commands and not survey.outages:  # An outage has its own advice.
                text += f": if it is down, start it with `{commands[node]}`"
            yield Finding(Kind.NODE_DOWN, ERROR, text, node)


def _node(status: NodeStatus, observed: Observation) -> Iterator[Finding]:
    node = status.node
    if status.state != "running":
        name = node if observed.synced is None else "the node"
        yield Finding(Kind.NODE_STARTING, PENDING, f"{name} is {status.state}", node)
    if status.config_number == 0:
        text = "no configuration has been received yet"
        text += f" by {node}" if observed.synced is None else ""
        yield Finding(Kind.NO_CONFIGURATION, PENDING, text, node)
    for sibling in observed.progress.get(node, NodeReport()).siblings:
        if sibling not in observed.survey.seen:
            yield Finding(Kind.NODE_STARTING, PENDING, f"{sibling} has not registered yet", sibling)
    polled = observed.report.nodes if observed.report is not None else ()
    health = next((one for one in polled if one.node == node), None)
    disk = observed.progress.get(node) or health
    if disk is not None and not disk.has_disk_space:
        text = f"free disk space or inodes on {node} are below free_percent_min or the reserve"
        if has_data_file_problems(observed.self_checks.get(node, SelfCheck()).rehearsal):
            text = f"{node} has damaged data files or a full disk"
        if all(replica.superseded for replica in status.replicas):
            yield Finding(Kind.DISK_FULL, WARNING, f"{text}, but it holds no replica", node)
        else:
            yield Finding(Kind.DISK_FULL, ERROR, f"{text}, so it rejects client writes", node)
    elif health is not None and not health.has_disk_space:
        text = f"{node} is short of disk space for the data that it receives"
        yield Finding(Kind.DISK_FULL, ERROR if status.replicas else WARNING, text, node)
    yield from _performance(node, observed.progress.get(node, NodeReport()), health)
    if health is not None and health.health != "alive":
        text = f"the controller's leader gets no response from {node}"
        yield Finding(Kind.LINK_BROKEN, WARNING, text, node)


def _performance(node: str, progress: NodeReport, health: NodeHealth | None) -> Iterator[Finding]:
    """Report why a node is slow.

    These are only warnings. The node still serves, and taking it out of service would put its load
    on the others.
    """
    if progress.is_shedding:
        text = f"{node} is shedding load: it receives more requests than it can serve"
        yield Finding(Kind.SHEDDING_LOAD, WARNING, text, node)
    if (debt := progress.pacing).percent:
        cause = DEBT_CAUSES.get(debt.cause, "compaction is behind")
        text = f"{node} is pacing heavy writers: on {debt.node}, {cause} (debt {debt.percent}%)"
        yield Finding(Kind.PACING_WRITES, WARNING, text, node)
    if progress.disk.slow_ms:
        text = f"{node} has a slow disk: most fsyncs take over {progress.disk.slow_ms} ms"
        yield Finding(Kind.DISK_SLOW, WARNING, text, node)
    elif health is not None and not health.is_disk_fast:
        text = f"{node} has had a slow disk within the last minute"
        yield Finding(Kind.DISK_SLOW, WARNING, text, node)


def _rehearsal(node: str, observed: Observation) -> Iterator[Finding]:
    """Report why a restart of a node would fail.

    In the node's own diagnosis, which decides its readiness, these are only warnings. It still
    serves, and the same fault usually affects every node.
    """
    check = observed.self_checks.get(node, SelfCheck())
    seen = observed.survey.seen
    is_local = observed.synced is not None

    def severity(usual: Severity, *nodes: str) -> Severity:
        are_needed = all((status := seen.get(one)) and status.replicas for one in nodes)
        return usual if are_needed and not is_local else WARNING

    for subject, detail in check.rehearsal.problems:
        detail = detail or "an operator's `shardkv status` has the details"
        text = f"do not restart {node}, because of its {subject}: {detail}"
        yield Finding(Kind.CANNOT_RESTART, severity(ERROR), text, node)
    for to, port, reason in check.rehearsal.failed_connections:
        if is_local or ((target := seen.get(to)) is not None and target.state == "running"):
            text = f"{node} cannot open a new connection to the {port} port of {to}: {reason}"
            # An overloaded node may only have been too slow, which is a reason to wait.
            ends = [observed.progress.get(one, NodeReport()) for one in (node, to)]
            usual = PENDING if any(one.is_shedding for one in ends) else ERROR
            yield Finding(Kind.CANNOT_RESTART, severity(usual, node, to), text, node)
    if check.rehearsal.is_restoring:
        text = f"{node} is still giving the restored groups their replicas"
        yield Finding(Kind.RESTORING, severity(PENDING), text, node)
    if not check.is_current:
        text = f"{node} has not finished rehearsing its restart"
        yield Finding(Kind.UNCONFIRMED, severity(PENDING), text, node)


def _node_warnings(observed: Observation) -> Iterator[Finding]:
    """Report the nodes' own warnings, with one text for all nodes that have the same."""
    nodes_by_warning: dict[str, list[str]] = {}
    for node, check in observed.self_checks.items():
        for warning in check.warnings:
            nodes_by_warning.setdefault(warning, []).append(node)
    for warning, nodes in nodes_by_warning.items():
        text = f"{', '.join(nodes)}: {warning}" if observed.synced is None else warning
        for node in nodes:
            yield Finding(Kind.NODE_WARNING, WARNING, text, node)


def _replica(
    node: str, gid: int, replica: ReplicaStatus | None, observed: Observation
) -> Iterator[Finding]:
    """Report the first reason why a group cannot rely on its replica on a node."""
    name, severity = f"the replica of group {gid} on {node}", ERROR
    progress = observed.progress.get(node)
    if replica is None:
        kind = Kind.REPLICA_MISSING
        text = f"{name} is lost or has not been created yet"
    elif replica.stopped == LOST_DATA:
        kind = Kind.REPLICA_MISSING
        text = (
            f"{name} lost acknowledged log entries, as when an old copy of a disk is restored; "
            f"leave {node} running, so that the replica can be re-created from the others"
        )
    elif replica.stopped == UNREADABLE_DATA:
        kind = Kind.REPLICA_MISSING
        text = (
            f"{name} has an unreadable value; leave {node} running, so that the replica can be "
            "re-created from the others"
        )
    elif replica.stopped:
        kind = Kind.REPLICA_STOPPED
        text = f"{name} has stopped: {shown(replica.stopped)}"
    elif not (replica.leader or replica.leads):
        kind = Kind.REPLICA_CUT_OFF
        text = f"group {gid} has no known leader on {node}"
    elif progress is not None and dict(progress.waiting_ms).get(gid, 0) >= 1000 * STALL_SECONDS:
        kind = Kind.LOG_STALLED
        step = "applied" if replica.applied < replica.commit else "committed"
        text = (
            f"group {gid}, led by {node}, has not {step} a write within {STALL_SECONDS:.0f} s: "
            "check its nodes' disks, and the network and any proxy between them"
        )
    elif replica.age_ms > 1000 * STALL_SECONDS:
        kind = Kind.REPLICA_BEHIND
        text = f"{name} has not caught up with its leader yet"
    elif (lag := replica.commit - replica.applied) > LAG_ENTRIES_MAX:
        kind = Kind.REPLICA_BEHIND
        severity = PENDING
        text = f"{name} is {lag} entries behind"
    elif observed.confirmation and not _is_confirmed(node, replica, observed.confirmation):
        kind, severity = Kind.UNCONFIRMED, PENDING
        text = f"{name} has not confirmed that it keeps up with its group"
    else:
        return
    yield Finding(kind, severity, text, node, gid)


def _is_confirmed(node: str, replica: ReplicaStatus, since: Confirmation) -> bool:
    """Return whether a replica has applied its leader's earlier log, and reached it since then."""
    leader = leader_of(replica.gid, since.before)
    if leader is None or replica.applied < leader[1].last:
        return False
    return replica.gid in since.probed.get(node, ())


def _groups(observed: Observation) -> Iterator[Finding]:
    survey = observed.survey
    for outage in survey.outages:
        text = f"group {outage.gid} has no leader{' that responds' if outage.leader else ''}"
        yield Finding(Kind.NO_LEADER, ERROR, text, group=outage.gid)
    for status in filter(None, survey.seen.values()):
        for replica in status.replicas:
            if replica.stopped and not replica.superseded:
                yield from _replica(status.node, replica.gid, replica, observed)
    for _, group in leaders_of(survey.seen):
        yield from _members(group, observed)
    for gid, text in observed.unserved.items():
        yield Finding(Kind.NOT_SERVED, ERROR, text, group=gid)
    if reason := survey.outage_reason():
        yield Finding(Kind.NO_LEADER, ERROR, reason)
    elif survey.config is not None and leader_of(CONTROLLER, survey.seen) is None:
        yield Finding(Kind.NO_LEADER, ERROR, "group 0 has no leader", group=CONTROLLER)


def _members(group: ReplicaStatus, observed: Observation) -> Iterator[Finding]:
    """Check the members that a group's leader lists."""
    gid, seen = group.gid, observed.survey.seen
    if group.outgoing or group.promote or group.leaving:
        text = f"group {gid} is changing its membership"
        yield Finding(Kind.MEMBERSHIP_CHANGE, PENDING, text, group=gid)
    for member in group.lost:
        text = (
            f"group {gid} on {member.node} lost acknowledged log entries and no longer counts "
            "toward the quorum, possibly because an old copy of its directory was restored; stop "
            f"{member.node}, move its directory aside, and start it again under the same name "
            "(with `shardkv auto`, or after `shardkv init --join`)"
        )
        yield Finding(Kind.REPLICA_MISSING, ERROR, text, member.node, gid)
    for id, node, _ in group.voters:
        status = seen.get(node)
        if node not in seen:
            yield Finding(Kind.NODE_STARTING, PENDING, f"{node} has not registered yet", node, gid)
        elif status is not None and status.state == "running":
            held = status.replica(gid)
            if held is None or (held.replica, held.uuid) != (id, group.uuid):
                yield from _replica(node, gid, None, observed)
            elif not held.stopped:
                yield from _replica(node, gid, held, observed)


def _replication(observed: Observation) -> Iterator[Finding]:
    """Report groups with too few voters, and why the healer does not repair a group."""
    view = observed.survey.view
    if view is None:
        if observed.confirmation is not None:
            yield Finding(Kind.UNCONFIRMED, PENDING, "no node has returned the configuration")
        return
    factors = desired_replication(view.directory)
    nodes = view.directory.nodes
    in_service = {str(n) for n in nodes if not state_of(view.directory, n).refuses_replicas}
    statuses = list(filter(None, observed.survey.seen.values()))
    summary = observed.report and observed.report.summary
    for gid, voters in voter_counts(view, statuses).items():
        factor = factors.of(gid)
        if text := under_replication_warning(gid, voters, factor, len(nodes)):
            hosts = in_service.union(one.node for one in statuses if one.replica(gid))
            # Below the factor, the healer keeps the number of voters odd.
            can_grow = factor and len(hosts) >= min(factor, voters + 1 + voters % 2)
            severity = ERROR if can_grow and observed.synced is None else WARNING
            yield Finding(Kind.UNDER_REPLICATED, severity, text, group=gid)
        for blocked, text in summary.blocked if summary else ():
            if blocked == gid:
                yield Finding(Kind.REPAIR_BLOCKED, ERROR, text, group=gid)


def _local_replicas(
    status: NodeStatus, observed: Observation, synced: Collection[int]
) -> Iterator[Finding]:
    """Check a node's replicas without their leaders' reports; `readiness.py` has the rationale."""
    node, view = status.node, observed.survey.view
    records = view.directory.groups if view is not None else {}
    assigned = [gid for gid, one in records.items() if any(m.node == node for m in one.members)]

    def is_needed(replica: ReplicaStatus) -> bool:
        is_voter = any(one.node == node for one in (*replica.voters, *replica.outgoing))
        if replica.gid == CONTROLLER:
            # The directory does not list the controller's voters. A node on which no replica has
            # caught up yet may be re-creating one that it lost.
            return is_voter or not synced
        record = records.get(GroupId(replica.gid))
        if record is None or record.uuid == RETIRED:
            return False
        return is_voter or replica.gid in assigned

    for missing in assigned:
        if status.replica(missing) is None:
            yield from _replica(node, missing, None, observed)
    needed = {one.gid: one for one in status.replicas if view is None or is_needed(one)}
    knows_a_leader = any(one.leader for one in needed.values())
    for replica in status.replicas:
        gid = replica.gid
        if replica.superseded:
            text = (
                f"this node still has a replica of the former group {gid}; delete it with "
                f"`shardkv ctl retire {gid} {node} --cluster ID`"
            )
            yield Finding(Kind.REPLICA_STOPPED, WARNING, text, node, gid)
        elif knows_a_leader and gid in synced and not (replica.leader or replica.stopped):
            yield Finding(Kind.NO_LEADER, WARNING, f"group {gid} has no leader", group=gid)
        elif gid in needed:
            yield from _replica(node, gid, replica, observed)
