"""`shardkv ctl pre-rollout` and `post-rollout`: the commands behind the Helm chart's hooks.

A hook is rendered from the target revision, possibly long before it runs, and talks to the pods of
the current revision. So these commands take only the target's pod count from their arguments, and
learn the rest from the cluster, from DNS and from the variables that Kubernetes sets for a Service.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import click

from labrpc.transport import Address
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardctrler.settings import state_of
from shardkv.cli.connection import (
    ClusterConnection,
    check_authenticated,
    connect_cluster,
    fetch_statuses,
)
from shardkv.cli.failures import Failure, refused, usage_error
from shardkv.cli.output import note
from shardkv.cli.request import (
    BoundedInt,
    Request,
    cluster_options_with_timeout,
    dry_run_option,
    print_result,
    run,
)
from shardkv.client.discovery import ClusterMismatch
from shardkv.cluster.admin.cordons import states_after_cordon
from shardkv.cluster.admin.operator import MembersRefused
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.rollout import (
    Observation,
    StatefulSet,
    check_removal,
    rollout_findings,
)
from shardkv.diagnosis.ask_nodes import views_of
from shardkv.diagnosis.health import STALL_SECONDS
from shardkv.diagnosis.health_checks import wait_until_healthy
from shardkv.diagnosis.survey import Survey, call_nodes
from shardkv.errors import Unavailable, Unfinished
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings import sources
from shardkv.util.text import quoted

PRE_SECONDS: Final = 240.0
"""Less than the five minutes that Helm waits for a hook by default."""
POST_SECONDS: Final = 60.0
CONNECT_SECONDS: Final = 5.0
PAUSE_SECONDS: Final = 0.5
CONFIRMATIONS: Final = 3
"""A result must hold in this many consecutive rounds, so that a slow node is not overlooked."""
PODS_MAX: Final = 1024

_pods_option = click.option(
    "--pods", type=BoundedInt(1, PODS_MAX), required=True, help="Number of pods after the rollout."
)


class _Pods(NamedTuple):
    """The pods of a StatefulSet, and where they may be listening."""

    target: StatefulSet
    domain: str  # with its leading dot
    ports: tuple[str, ...]

    def host(self, ordinal: int) -> str:
        return f"{self.target.name}-{ordinal}{self.domain}"

    def request(self, request: Request) -> Request:
        """Address the remaining pods and the first surplus one; they report all other nodes."""
        hosts = map(self.host, range(self.target.pods + 1))
        endpoints = ",".join(f"{host}:{port}" for host in hosts for port in self.ports)
        return replace(request, endpoints=endpoints, timeout=CONNECT_SECONDS, retries_connect=False)

    async def may_exist(self, ordinal: int) -> bool:
        """Return False only if DNS reports that the pod has no address."""
        try:
            await asyncio.get_running_loop().getaddrinfo(self.host(ordinal), None)
        except socket.gaierror as error:
            return error.errno != socket.EAI_NONAME
        return True


def _pods_of(request: Request, count: int) -> _Pods:
    first = request.addresses()[0]
    host, _, port = first.rpartition(":")
    pod, dot, domain = host.partition(".")
    name, _, ordinal = pod.rpartition("-")
    if not name or not ordinal.isdigit():
        raise usage_error(
            f"the first endpoint, {quoted(first)}, is not a pod of a StatefulSet; pass an address "
            "such as --endpoints shardkv-0.shardkv-nodes.shardkv.svc:7400"
        )
    # Kubernetes sets this variable from the live Service, which has the StatefulSet's name. It has
    # the port that the pods still listen on if the rollout changes the client port.
    live = sources.environment().get(f"{name.upper().replace('-', '_')}_SERVICE_PORT_CLIENT", port)
    return _Pods(StatefulSet(name, count), dot + domain, tuple(dict.fromkeys((live, port))))


@click.command("pre-rollout", epilog="Example, in a pod: shardkv ctl pre-rollout --pods 3")
@_pods_option
@click.option("--no-wait", is_flag=True, help="Check only the pods that would be removed.")
@click.option("--cordon", is_flag=True, help="Keep the pods that will be removed empty.")
@click.option("--dry-run", is_flag=True, help="Run the checks without cordoning any pod.")
@cluster_options_with_timeout(PRE_SECONDS)
def pre_rollout(request: Request, pods: int, no_wait: bool, cordon: bool, dry_run: bool) -> None:
    """Check that the cluster's Kubernetes StatefulSet can safely be resized and updated.

    Exits with status 1 if a pod that would be removed holds a replica or a hinted write. Otherwise
    waits until every group is healthy, and exits with status 3 on timeout. Pods above the highest
    running pod are not waited for, because Kubernetes starts those before it stops any other.

    The first endpoint must be the DNS name of one of the pods.
    """
    found = _pods_of(request, pods)
    cordon = cordon and not dry_run
    check = partial(_rollout_blocker, request, found, wait=not no_wait)

    async def work() -> None:
        clock = asyncio.get_running_loop().time
        deadline = clock() + request.timeout
        await _wait_until_clear(check, request.timeout)
        # Healing may give an empty pod a replica at any moment. So cordon it, then check again.
        cordoned = await _cordon_surplus(request, found) if cordon else []
        if not cordoned:
            return
        try:
            await _wait_until_clear(check, deadline - clock())
        except Failure, Unfinished:
            note(f"to undo the cordon: shardkv ctl uncordon {' '.join(cordoned)}")
            raise

    run(work(), write=cordon)
    print_result(request, {"safe": True, "pods": pods}, f"it is safe to roll out {pods} pods\n")


async def _cordon_surplus(request: Request, pods: _Pods) -> list[str]:
    """Cordon the pods that will be removed, and return those that were not cordoned before."""
    nodes: list[str] = []
    try:
        async with connect_cluster(pods.request(request), "ctl") as conn:
            directory = (await conn.controller.newest()).directory
            surplus = pods.target.removed_nodes(directory.nodes)
            nodes = [node for node in surplus if not state_of(directory, node).refuses_replicas]
            if nodes:
                conn.require_operator()
                await conn.controller.set_node_states(partial(states_after_cordon, nodes=nodes))
                note(f"cordoned {', '.join(nodes)}")
    except (Unavailable, ControllerUnavailable) as error:
        # Healing runs on the controller's leader, so without one it places no replicas either.
        note(f"not cordoning any pod: {error}")
    return nodes


async def _rollout_blocker(request: Request, pods: _Pods, *, wait: bool) -> str:
    """Return what the rollout has to wait for, or "". Raises Failure if it must not happen."""
    target = pods.target
    try:
        async with connect_cluster(pods.request(request), "ctl") as conn:
            found = await _observe(conn)
            if refusal := check_removal(target, found):
                raise refused(refusal.reason)
            if found.directory is None and await pods.may_exist(target.pods):
                return "no node knows the controller's state, so surplus pods may hold replicas"
            return await _unhealthy_reason(conn, target, found, request.timeout) if wait else ""
    except (Unavailable, ClusterMismatch) as error:
        # An unreachable cluster is no obstacle if there is no pod that the rollout could harm.
        at_risk = range(0 if wait else target.pods, target.pods + 1)
        return str(error) if any(await asyncio.gather(*map(pods.may_exist, at_risk))) else ""


async def _unhealthy_reason(
    conn: ClusterConnection, target: StatefulSet, found: Observation, seconds: float
) -> str:
    async def survey() -> Survey:
        # The endpoints include addresses at which no pod listens, so only named nodes count.
        now = await conn.survey()
        return now._replace(seen={**dict.fromkeys(found.seen), **now.seen}, silent={})

    try:
        await wait_until_healthy(
            conn.transport,
            survey,
            deadline=asyncio.get_running_loop().time() + min(seconds, STALL_SECONDS),
            progress=lambda _: None,
            findings=partial(rollout_findings, target),
        )
    except Unfinished as error:
        return error.cause or str(error)
    return ""


async def _observe(conn: ClusterConnection) -> Observation:
    """Query the endpoints, then every other node that they know of. This needs no quorum.

    Raises:
        Unavailable: No node responded.
    """
    answers = await fetch_statuses(conn.transport, conn.addresses)
    known = {to for one in answers.values() if isinstance(one, NodeStatus) for _, to in one.known}
    answers |= await fetch_statuses(conn.transport, sorted(known - set(answers)))
    up = {to: one for to, one in answers.items() if isinstance(one, NodeStatus)}
    if not up:
        check_authenticated(answers.values())
        raise Unavailable("no node reported its status")
    views = await views_of(conn.transport, [Address(to) for to in up])
    directory = max((view.directory for view in views), key=lambda one: one.version, default=None)
    seen: dict[str, NodeStatus | None] = dict.fromkeys(directory.nodes if directory else ())
    for status in up.values():
        for replica in status.replicas:
            if directory is None or replica.leads:
                members = (*replica.voters, *replica.outgoing, *replica.learners)
                seen |= dict.fromkeys(member.node for member in members)
    seen |= {status.node: status for status in up.values()}
    nodes = {status.node: to for to, status in up.items()}
    hints = await call_nodes(conn.transport, nodes, HINT_STATUS, HintQueueStatus)
    return Observation(seen, directory, {node: one.keys for node, one in hints.items()})


@click.command("post-rollout", epilog="Example, in a pod: shardkv ctl post-rollout --pods 3")
@_pods_option
@dry_run_option("Check that the nodes can be forgotten")
@cluster_options_with_timeout(POST_SECONDS)
def post_rollout(request: Request, pods: int, dry_run: bool) -> None:
    """Forget the nodes whose pods were removed from the cluster's Kubernetes StatefulSet.

    Waits for the pods to stop, then runs `ctl forget` for each. If the StatefulSet grows again,
    they join as new nodes. A node that still holds a replica is never forgotten.

    The first endpoint must be the DNS name of one of the pods.
    """
    found = _pods_of(request, pods)
    forgotten: list[str] = []

    async def forget(*, only_check: bool) -> str:
        try:
            async with connect_cluster(found.request(request), "ctl") as conn:
                conn.require_operator()
                directory = (await conn.controller.newest()).directory
                relocation = await Relocation.create(
                    conn.controller,
                    conn.transport,
                    timeout=CONNECT_SECONDS,
                    deadline=conn.deadline,
                    progress=note,
                )
                for node in found.target.removed_nodes(directory.nodes):
                    if only_check:
                        await relocation.check_forgettable(node)
                    elif await relocation.forget_node(node):
                        forgotten.append(node)
        except (Unavailable, ControllerUnavailable, ClusterMismatch, MembersRefused) as error:
            return str(error)
        return ""

    async def work() -> None:
        clock = asyncio.get_running_loop().time
        deadline = clock() + request.timeout
        await _wait_until_clear(partial(forget, only_check=True), request.timeout)
        if not dry_run:
            forget_all = partial(forget, only_check=False)
            await _wait_until_clear(forget_all, deadline - clock(), 1)

    run(work(), write=not dry_run)
    text = f"forgot {', '.join(forgotten)}" if forgotten else "no removed pod is registered"
    if dry_run:
        text = "dry run: every removed pod can be forgotten"
    print_result(request, {"forgotten": forgotten}, f"{text}\n")


async def _wait_until_clear(
    obstacle: Callable[[], Awaitable[str]], seconds: float, rounds: int = CONFIRMATIONS
) -> None:
    """Return once `obstacle` has returned "" in `rounds` consecutive calls.

    Raises:
        Unfinished: There was still an obstacle after `seconds`.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    reported = ""
    clear = 0
    while True:
        reason = await obstacle()
        clear = 0 if reason else clear + 1
        if clear == rounds:
            return
        if reason and clock() >= deadline:
            raise Unfinished(f"timed out waiting for the cluster: {reason}")
        if reason and reason != reported:
            reported = reason
            note(f"waiting: {reason}")
        await asyncio.sleep(PAUSE_SECONDS)
