"""`shardkv ctl compact`: free the disk space of deleted data now."""

from functools import partial

import click

from shardkv.cli.connection import ClusterConnection, on_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit
from shardkv.cli.output import note, print_json
from shardkv.cluster.admin.compaction import NodeCompaction, compact_nodes, compaction_report
from shardkv.cluster.admin.registration import wait_until_known
from shardkv.diagnosis.survey import addresses_of
from shardkv.errors import Unavailable
from shardkv.protocol.admin import COMPACT_SECONDS
from shardkv.util.text import byte_size


@cli_command(
    "shardkv ctl compact",
    "shardkv ctl compact n2 --json",
)
@click.argument("nodes", nargs=-1, metavar="[NODE]...")
@on_cluster(COMPACT_SECONDS)
async def compact(conn: ClusterConnection, nodes: tuple[str, ...]) -> int:
    """Free the disk space of deleted data on all nodes, or on the given nodes.

    Nodes free most of this space by themselves within minutes. This command rewrites all of a
    node's data, one node at a time, while the cluster keeps serving. It never changes a key. The
    timeout applies to each node.

    Exits with status 3 if a node did not respond or could not compact everything.
    """
    conn.require_operator()
    request, fetch = conn.request, partial(_client_addresses, conn)
    await wait_until_known(fetch, nodes, seconds=request.registration_seconds, progress=note)
    outcomes = []
    async for one in compact_nodes(conn.transport, await fetch(), nodes, request.timeout):
        outcomes.append(one)
        if not request.as_json:
            click.echo(_format_outcome(one))
    report = compaction_report(outcomes)
    if request.as_json:
        print_json(report)
    elif len(report["nodes"]) > 1:
        click.echo(f"freed {byte_size(report['freed_bytes'])} in total")
    return Exit.DONE if report["complete"] else Exit.UNKNOWN


async def _client_addresses(conn: ClusterConnection) -> dict[str, str]:
    """Return each node's client address. Unlike the directory, a survey needs no controller."""
    survey = await conn.survey()
    addresses = {node: survey.clients[node] for node in survey.seen if node in survey.clients}
    addresses |= addresses_of(survey.seen)
    if not addresses:
        raise Unavailable("no node responded, so nothing was compacted")
    return addresses


def _format_outcome(outcome: NodeCompaction) -> str:
    node, sizes, error = outcome
    if sizes is None:
        return f"{node}: not compacted: {error}"
    line = f"{node}: freed {byte_size(sizes.freed)}, now uses {byte_size(sizes.after)}"
    return f"{line}; incomplete: {error}" if error else line
