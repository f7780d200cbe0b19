"""`shardkv ctl join`, `leave`, `move`, `query`, `copies` and `growth`: the configuration."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any, NoReturn

import click

from raft.core.membership import VOTERS_MAX
from raft.types import GroupId
from shardctrler.commands import Change, Leave, Move
from shardctrler.growth import auto_grow_enabled
from shardctrler.replication_factor import ReplicationFactors, replication_factors_in
from shardctrler.types import CONTROLLER, ConfigNumber, ShardConfig, ShardId, View
from shardkv.admin import configuration
from shardkv.admin.bootstrap import GroupSpec
from shardkv.admin.configuration import GID_MAX
from shardkv.admin.replication_factor import desired_replication
from shardkv.cli.connection import controller
from shardkv.cli.options import Switch
from shardkv.cli.request import (
    Request,
    WholeNumber,
    cluster_options,
    few_copies_option,
    print_json,
    run,
)
from shardkv.protocol.admin import leader_of
from shardkv.util.text import name_of, quoted


class _Group(click.ParamType[GroupSpec]):
    name = "group"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> GroupSpec:
        if isinstance(value, GroupSpec):
            return value
        try:
            return configuration.parse_group(str(value))
        except ValueError as error:
            self._fail(value, error, param, ctx)

    def _fail(
        self,
        value: object,
        error: ValueError,
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> NoReturn:
        self.fail(f"{quoted(str(value))} {error}", param, ctx)


def _dry_run_option(command: Any) -> Any:
    text = "Show which shards would move; change nothing."
    return click.option("--dry-run", is_flag=True, help=text)(command)


@click.command(
    epilog="""\b
Examples:
  shardkv ctl join 3=n4,n5,n6
  shardkv ctl join 3=n4,n5,n6 --dry-run
"""
)
@click.argument("groups", nargs=-1, required=True, type=_Group(), metavar="GID=NODE,NODE,...")
@_dry_run_option
@few_copies_option
@cluster_options
def join(request: Request, groups: tuple[GroupSpec, ...], dry_run: bool, few_copies: bool) -> None:
    """Let groups take part. One that does not exist is created on the nodes named: on three, so
    that no single disk holds the only copy of its shards.

    Shards move to it until all groups own equally many; `status` shows how far they are. Running it
    again finishes what was cut off.
    """
    if dry_run:
        _preview(request, lambda view: configuration.joined(view, groups, few_copies=few_copies))
        return

    async def work() -> ConfigNumber:
        deadline = asyncio.get_running_loop().time() + request.timeout
        async with controller(request, "ctl") as (client, reached):
            reached.needs_operator()
            return await configuration.join(
                client,
                reached.transport,
                groups,
                few_copies=few_copies,
                deadline=deadline,
                progress=_tell("join"),
            )

    _print_number(request, run(work(), write=True))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl leave 1
  shardkv ctl leave 1 --dry-run
"""
)
@click.argument("gids", nargs=-1, required=True, type=WholeNumber(0, GID_MAX), metavar="GID...")
@_dry_run_option
@cluster_options
def leave(request: Request, gids: tuple[int, ...], dry_run: bool) -> None:
    """Let groups take part no more; their shards move to those that stay.

    The nodes keep running the group until its shards have left; it may join again.
    """
    if dry_run:
        _preview(request, lambda view: Leave(tuple(configuration.remaining(gids, view))))
        return

    async def work() -> ConfigNumber:
        async with controller(request, "ctl") as (client, _):
            deadline = asyncio.get_running_loop().time() + request.timeout
            return await configuration.leave(
                client, gids, deadline=deadline, progress=_tell("leave")
            )

    _print_number(request, run(work(), write=True))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl move 17 2
  shardkv ctl move 17 2 --dry-run
"""
)
@click.argument("shard", type=WholeNumber(0, 2**31 - 1))
@click.argument("gid", type=WholeNumber(0, GID_MAX))
@_dry_run_option
@cluster_options
def move(request: Request, shard: int, gid: int, dry_run: bool) -> None:
    """Give one shard to one group. The next join or leave may move it again."""
    if dry_run:
        change = Move(ShardId(shard), GroupId(gid))
        _preview(request, lambda _: change)
        return

    async def work() -> ConfigNumber:
        async with controller(request, "ctl") as (client, _):
            return await client.move(ShardId(shard), GroupId(gid), timeout=request.timeout)

    _print_number(request, run(work(), write=True))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl query
  shardkv ctl query 3 --json
"""
)
@click.argument("number", required=False, type=WholeNumber(0, 2**63 - 1))
@cluster_options
def query(request: Request, number: int | None) -> None:
    """Show a configuration: which group owns which shard. The newest, unless NUMBER is given."""

    async def work() -> ShardConfig:
        async with controller(request, "ctl") as (client, _):
            if number is not None:
                return await client.config(ConfigNumber(number), timeout=request.timeout)
            return configuration.config_with_current_members(
                await client.newest(timeout=request.timeout)
            )

    config = run(work())
    if request.as_json:
        print_json(_as_json(config))
    else:
        sys.stdout.write(_as_text(config))


def _tell(command: str) -> Callable[[str], None]:
    return lambda line: click.echo(f"shardkv ctl {command}: {line}", err=True)


def _preview(request: Request, change: Callable[[View], Change]) -> None:
    """Show what a change would do. It is refused here if the controller would refuse it."""

    async def work() -> tuple[ShardConfig, ShardConfig]:
        async with controller(request, "ctl") as (client, _):
            view = await client.newest(timeout=request.timeout)
            return view.config, configuration.preview_config(view, change(view))

    before, after = run(work())
    moved = configuration.moves(before, after)
    if request.as_json:
        pairs = [
            {"from": old, "to": new, "shards": list(shards)} for (old, new), shards in moved.items()
        ]
        print_json({"dry_run": True, "config": after.number, "moves": pairs})
        return
    if after.number == before.number:
        sys.stdout.write(f"config {before.number}: it is so already\n")
        return
    lines = [f"config {after.number} would have {len(after.groups)} groups"]
    lines += [
        f"shards {ranges(shards)}: from {_named(old)} to {_named(new)}"
        for (old, new), shards in moved.items()
    ]
    sys.stdout.write("\n".join(lines) + "\n")


def _named(gid: GroupId) -> str:
    return f"group {gid}" if gid else "no group"


def _print_number(request: Request, number: int) -> None:
    if request.as_json:
        print_json({"config": number})
    else:
        sys.stdout.write(f"config {number}\n")


def _as_json(config: ShardConfig) -> dict[str, Any]:
    return {
        "config": config.number,
        "shards": list(config.shards),
        "groups": {
            str(gid): {
                "uuid": group.uuid.hex(),
                "nodes": [str(member.node) for member in group.members],
                "shards": list(config.shards_of(gid)),
            }
            for gid, group in config.groups.items()
        },
    }


def _as_text(config: ShardConfig) -> str:
    lines = [f"config {config.number}: {len(config.shards)} shards, {len(config.groups)} groups"]
    for gid, group in config.groups.items():
        nodes = ",".join(str(member.node) for member in group.members)
        lines.append(f"group {gid} on {nodes}: shards {ranges(config.shards_of(gid))}")
    parked = config.shards_of(GroupId(0))
    if parked:
        lines.append(f"no group: shards {ranges(parked)}")
    return "\n".join(lines) + "\n"


def ranges(numbers: tuple[int, ...]) -> str:
    """Ascending numbers in short, such as `0-3 7 9-10`; `none` if there are none."""
    parts: list[list[int]] = []
    for number in numbers:
        if parts and parts[-1][1] + 1 == number:
            parts[-1][1] = number
        else:
            parts.append([number, number])
    words = [str(lo) if lo == hi else f"{lo}-{hi}" for lo, hi in parts]
    return " ".join(words) or "none"


@click.command(
    epilog="""\b
Examples:
  shardkv ctl copies                 # how many there are, and are to be
  shardkv ctl copies 3               # of every group, and of the controller
  shardkv ctl copies 1 --group 5     # but of group 5 one
"""
)
@click.argument("number", required=False, type=WholeNumber(1, VOTERS_MAX))
@click.option("--group", type=WholeNumber(0, GID_MAX), metavar="GID", help="Only of this group.")
@click.option("--dry-run", is_flag=True, help="Show what would be wished for; change nothing.")
@cluster_options
def copies(request: Request, number: int | None, group: int | None, dry_run: bool) -> None:
    """Show or set how many copies of everything the cluster keeps.

    The cluster remembers NUMBER, and makes the copies by itself as soon as there are nodes for
    them. Set without --group it holds for every group, whatever was said of one before. It never
    takes a copy away: `remove-replica` does.
    """

    async def work() -> tuple[ReplicationFactors, dict[int, int | None]]:
        async with controller(request, "ctl") as (client, reached):
            if number is not None and not dry_run:
                await client.set_replication_factor(
                    lambda said: updated_replication_factors(said, number, group),
                    timeout=request.timeout,
                )
            view = await client.newest(timeout=request.timeout)
            if number is None:
                wishes = desired_replication(view.directory)
            else:
                wishes = updated_replication_factors(
                    replication_factors_in(view.directory), number, group
                )  # what it is, or would be
            seen = (await reached.survey()).seen
            gids = [gid for gid in (CONTROLLER, *view.config.groups) if group in (None, gid)]
            leaders = {int(gid): leader_of(gid, seen) for gid in gids}
            return wishes, {
                gid: len(found[1].voters) if found is not None else None
                for gid, found in leaders.items()
            }

    wishes, there = run(work(), write=number is not None and not dry_run)
    if request.as_json:
        groups = {str(gid): {"copies": n, "wished": wishes.of(gid)} for gid, n in there.items()}
        print_json({"wished": wishes.every, "groups": groups})
        return
    for gid, count in there.items():
        wished = wishes.of(gid)
        has = "has no leader" if count is None else f"has {count}"
        words = f"{wished} are wished for" if wished else "nobody has said how many it is to have"
        sys.stdout.write(f"{name_of(gid)} {has}, {words}\n")


def updated_replication_factors(
    said: ReplicationFactors, number: int, group: int | None
) -> ReplicationFactors:
    """The wishes after an operator's word. Pure."""
    if group is None:
        return ReplicationFactors(number)
    return said._replace(own={**said.own, group: number})


@click.command(
    epilog="""\b
Examples:
  shardkv ctl growth            # how it is
  shardkv ctl growth auto       # three nodes that join get a group, and their share
  shardkv ctl growth off        # only `ctl join` gives them one
"""
)
@click.argument("when", required=False, type=Switch(on="auto", off="off"))
@click.option("--dry-run", is_flag=True, help="Show how it would be; change nothing.")
@cluster_options
def growth(request: Request, when: str | None, dry_run: bool) -> None:
    """Show or set whether nodes that join get their share of the shards by themselves, and copies
    of a group that are too close to each other move apart.

    It is so in new clusters, and off in those that 0.1.0 founded. `ctl plan` says what comes next.
    Cordoned, draining and drained nodes are given nothing.
    """

    async def work() -> bool:
        async with controller(request, "ctl") as (client, _):
            if when is not None and not dry_run:
                await client.let_grow(when == "auto", timeout=request.timeout)
            view = await client.newest(timeout=request.timeout)
            return auto_grow_enabled(view.directory) if when is None else when == "auto"

    said = "auto" if run(work(), write=when is not None and not dry_run) else "off"
    if request.as_json:
        print_json({"growth": said})
    else:
        sys.stdout.write(f"{said}\n")
