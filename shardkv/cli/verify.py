"""`shardkv ctl verify`: check that the replicas of each group are identical."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import click

from shardkv.cli.connection import ClusterConnection, on_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.request import BoundedInt, print_result
from shardkv.cli.terminal import progress_line
from shardkv.cluster.admin.configuration import GID_MAX
from shardkv.cluster.admin.replica_moves import groups_of, title
from shardkv.cluster.verify.comparison import Comparison, DivergentReplica, Group, Verifier
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import leader_of
from shardkv.protocol.index_advice import create_call, describe_index, drop_command
from shardkv.protocol.verify import VerifyProgress
from shardkv.util.text import byte_size, plural, text_fields

VERIFY_SECONDS: Final = 600.0
ATTEMPTS: Final = 3
PAUSE_SECONDS: Final = 1.0


@cli_command(
    "shardkv ctl verify",
    "shardkv ctl verify 1 2 --json",
)
@click.argument("gids", nargs=-1, type=BoundedInt(0, GID_MAX), metavar="[GID]...")
@on_cluster(VERIFY_SECONDS)
async def verify(conn: ClusterConnection, gids: tuple[int, ...]) -> int:
    """Check that the replicas of each group, or of the given groups, are identical.

    The replicas of a group are compared shard by shard at the same log index, while writes and
    migrations continue. Group 0 is the controller. Each replica also checks that its indexes and
    its key directory match its data.

    Exits with status 1 if a replica differs or is damaged; the output names the damage and shows
    how to repair it. Exits with status 3 if some replicas could not be compared.
    """
    conn.require_operator()
    survey, found = await conn.survey(), []
    with progress_line() as show:
        for gid in dict.fromkeys(gids or groups_of(survey.seen)):
            for attempt in range(ATTEMPTS):
                if attempt:
                    await asyncio.sleep(PAUSE_SECONDS)
                    survey = await conn.survey()
                compared = await compare(conn.transport, gid, survey, conn.deadline, show)
                if not compared.failure or asyncio.get_running_loop().time() > conn.deadline:
                    break
            found.append(compared)
    details = {"alike": not any(map(_differs, found)), "groups": [*map(_comparison_json, found)]}
    print_result(conn.request, details, [line for one in found for line in format_comparison(one)])
    return exit_status(found)


def exit_status(found: Sequence[Comparison]) -> int:
    """Return the exit status, which is 0 only if all replicas were compared and are correct."""
    if any(_differs(one) or one.damaged_indexes or one.damaged_directories for one in found):
        return 1
    return 3 if any(one.failure or one.skipped for one in found) else 0


async def compare(
    transport: Any,
    gid: int,
    survey: Survey,
    deadline: float,
    show: Callable[[str], None] = lambda _: None,
) -> Comparison:
    """Compare the replicas of one group, or return the reason that they cannot be compared.

    Args:
        show: Displays a line of progress.
    """
    seen = survey.seen
    leads = leader_of(gid, seen)
    if leads is None:
        known = gid in groups_of(seen)
        why = (
            "the group has no leader" if known else "no responding node has a replica of the group"
        )
        if needs := survey.outage_reason(gid):
            why = f"{why}: {needs}"
        return Comparison(group=Group(gid, b"", "", ()), failure=why)
    answered = [status for status in seen.values() if status is not None]
    places = {node: client for status in answered for node, client in status.known}
    places |= {status.node: status.client for status in answered}
    shards = len(leads[1].shards)
    verifier = Verifier(transport, places, lambda at: show(format_progress(gid, shards, at)))
    return await verifier.compare(Group.from_status(*leads), deadline=deadline)


def format_progress(gid: int, shards: int, slowest: VerifyProgress) -> str:
    """Describe how far a comparison is."""
    text = f"{title(gid)}: read {byte_size(slowest.bytes_read)}"
    done = len(slowest.digests)
    return f"{text}, {done} of {shards} shards" if 0 < done <= shards else text


def _differs(found: Comparison) -> bool:
    verdict = found.verdict
    return bool(verdict.divergent or verdict.undecided)


def format_comparison(found: Comparison) -> list[str]:
    """Format a comparison as lines of text."""
    gid, name = found.group.gid, title(found.group.gid)
    if found.failure:
        return [f"{name}: not compared: {found.failure}"]
    verdict = found.verdict
    divergent = [one.node for one in verdict.divergent]
    agreeing = sorted(node for node in found.digests if node not in divergent)
    what = "" if gid == 0 else f"{found.shards} shards "
    output = []
    if not _differs(found) and (len(agreeing) > 1 or not found.skipped):
        relation = "identical on" if len(agreeing) > 1 else "only on"
        output.append(f"{name}: {what}{relation} {', '.join(agreeing)} at entry {found.index}")
    for one in verdict.divergent:
        output.append(
            f"{name}: {one.node} differs from {', '.join(agreeing)} at entry {found.index}"
            f"{_where(gid, one.shards)}; replace it: {repair_command(gid, one)}"
        )
    if verdict.undecided:
        output.append(
            f"{name}: {', '.join(found.digests)} differ at entry "
            f"{found.index}{_where(gid, verdict.undecided)}, and no majority agrees. Clients "
            f"have been reading from the leader, {found.group.leader}, so take a backup first "
            "(`shardkv backup`), then replace one of the other replicas"
        )
    for prefix, fields, is_unique, shards, folded in found.damaged_indexes:
        index = prefix, fields, bool(is_unique)
        output.append(
            f"{name}: {describe_index(*index)} does not match its records{_where(gid, shards)}; "
            f"run `{drop_command(*index)}`, and then build it again with "
            f"{create_call(*index, folded)}"
        )
    output += [
        f"{name}: the key directory on {node} did not match its keys, so listings and counts may "
        "have been wrong; the node has stopped using it and is rebuilding it"
        for node in found.damaged_directories
    ]
    return output + [f"{name}: {node} not compared: {why}" for node, why in found.skipped.items()]


def repair_command(gid: int, divergent: DivergentReplica) -> str:
    """Return the command that replaces a divergent replica.

    The replica is removed first, so that it can never send its state to the replacement.
    """
    return (
        f"`shardkv ctl remove-replica {gid} {divergent.node} --few-copies && "
        f"shardkv ctl add-replica {gid} {divergent.node}`"
    )


def _where(gid: int, shards: Sequence[int]) -> str:
    if gid == 0:
        return ""
    shown = ", ".join(map(str, shards[:8])) + (", ..." if len(shards) > 8 else "")
    return f" in {plural('shard', len(shards))} {shown}"


def _comparison_json(found: Comparison) -> Mapping[str, Any]:
    verdict = found.verdict
    return {
        "group": found.group.gid,
        "entry": found.index or None,
        "shards": found.shards,
        "compared": list(found.digests),
        "differs": {one.node: list(one.shards) for one in verdict.divergent},
        "undecided": list(verdict.undecided),
        "damaged_indexes": [
            {
                **text_fields("prefix", index.prefix),
                "fields": index.fields,
                "unique": bool(index.is_unique),
                "shards": index.shards,
            }
            for index in found.damaged_indexes
        ],
        "damaged_directories": list(found.damaged_directories),
        "not_compared": dict(found.skipped),
        "trouble": found.failure or None,
    }
