"""Operator actions over HTTP: `shardkv ctl` join, leave, move, transfer and compact.

Each action takes a JSON body and requires a `Shardkv-Confirm` header that holds the action's name.
By default, actions are accepted only from the local machine (see `browser_origin.py`). The optional
`expect` field is the configuration number that the operator last saw. If the cluster has a newer
configuration, the action fails with 409 and has no effect. With the query parameter `dry_run`, an
action fails in the same way or returns its effects, as `ctl` does with `--dry-run`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from shardctrler.commands import Change, Leave, Move
from shardctrler.errors import ConfigChanged
from shardctrler.errors import Unavailable as ControllerUnavailable
from shardctrler.types import View
from shardkv.cluster.admin import configuration
from shardkv.cluster.admin.bootstrap import Complete, GroupSpec, Wait
from shardkv.cluster.admin.compaction import compact_nodes, compaction_report
from shardkv.cluster.admin.configuration import (
    GID_MAX,
    NODES_PER_GROUP_MAX,
    GroupExistsElsewhere,
    UnknownNode,
)
from shardkv.cluster.admin.operator import MembersRefused
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import describe_transfer, next_transfer
from shardkv.errors import Unfinished
from shardkv.http.browser_origin import PAGE_HEADER, check_action
from shardkv.http.context import RequestContext, require_started
from shardkv.http.limits import ACTION_BODY_BYTES_MAX, ACTION_SECONDS
from shardkv.http.node_view import RunningNode
from shardkv.http.problems import BadRequest, Problem
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import (
    expect_json,
    json_flag,
    json_integer,
    json_text,
    parse_json,
    query_flag,
)
from shardkv.protocol.admin import COMPACT_SECONDS
from shardkv.settings.table import ConfigError

log = logging.getLogger("shardkv.http.actions")

GROUPS_MAX: Final = 64
DRY_RUN_SECONDS: Final = 5.0

Fields = dict[str, Any]
Act = Callable[[RunningNode, Fields], Awaitable[Fields]]
Handler = Callable[[RequestContext], Awaitable[Reply]]


def _parse_gid(value: object, what: str) -> int:
    gid = json_integer(value, what)
    if not 1 <= gid <= GID_MAX:
        raise BadRequest(f"field '{what}' must be a group ID from 1 to {GID_MAX}")
    return gid


def _parse_gids(value: object, what: str) -> tuple[int, ...]:
    if type(value) is not list or not 1 <= len(value) <= GROUPS_MAX:
        raise BadRequest(f"field '{what}' must be a list of 1 to {GROUPS_MAX} group IDs")
    gids = tuple(_parse_gid(item, what) for item in value)
    if len(dict.fromkeys(gids)) != len(gids):
        raise BadRequest(f"field '{what}' contains a duplicate group ID")
    return gids


def _parse_groups(value: object, what: str) -> tuple[GroupSpec, ...]:
    if type(value) is not dict or not 1 <= len(value) <= GROUPS_MAX:
        raise BadRequest(f'field \'{what}\' must be an object such as {{"3": ["n4", "n5", "n6"]}}')
    specs = []
    for key, nodes in value.items():
        if not (key.isascii() and key.isdigit() and key[0] != "0" and len(key) <= 10):
            raise BadRequest(
                f"field '{what}': each group ID must be an integer from 1 to {GID_MAX}"
            )
        if type(nodes) is not list or not 1 <= len(nodes) <= NODES_PER_GROUP_MAX:
            raise BadRequest(
                f"field '{what}': each group must have a list of 1 to {NODES_PER_GROUP_MAX} nodes"
            )
        specs.append(
            GroupSpec(_parse_gid(int(key), what), tuple(json_text(node, what) for node in nodes))
        )
    return tuple(specs)


def _action(
    required: Sequence[str], **fields: Callable[[object, str], Any]
) -> Callable[[Act], Handler]:
    """Turn a function into the handler of the action with its name, whose body has these fields."""

    async def handle(act: Act, request: RequestContext) -> Reply:
        check_action(request.headers, request.client, act.__name__, request.state.config.actions)
        expect_json(request.headers)
        given = parse_json(await request.body.read(ACTION_BODY_BYTES_MAX), fields)
        missing = [name for name in required if name not in given]
        if missing:
            raise BadRequest(f"the JSON body is missing required fields: {', '.join(missing)}")
        node = require_started(request.state.node)
        given["dry_run"] = query_flag(request.query, "dry_run")
        given["timeout"] = DRY_RUN_SECONDS if given["dry_run"] else ACTION_SECONDS
        if not given["dry_run"]:
            by = {"by": request.client}
            log.warning("operator action requested over HTTP: %s", act.__name__, extra=by)
        try:
            return json_reply(await act(node, given))
        except (ConfigError, UnknownNode, GroupExistsElsewhere) as error:
            raise BadRequest(str(error)) from None
        except MembersRefused as error:
            # The web UI has its own controls, so it gets no advice about commands and flags.
            is_page = PAGE_HEADER in request.headers.by_name
            raise Problem(409, "change-refused", error.reason if is_page else str(error)) from None
        except ControllerUnavailable as error:
            log.warning("operator action %s failed: %s", act.__name__, error)
            raise ControllerUnavailable(
                "the controller did not respond in time; check that a majority of its nodes are up"
            ) from None
        except Unfinished as error:  # Unlike after a 503, some steps may have been applied.
            raise Problem(504, "outcome-unknown", str(error)) from None

    return lambda act: partial(handle, act)


@_action(["groups"], groups=_parse_groups, few_copies=json_flag, expect=json_integer)
async def join(node: RunningNode, given: Fields) -> Fields:
    """Add groups to the configuration, bootstrapping new groups on their nodes."""
    view, few = await _view(node, given), given.get("few_copies", False)
    if given["dry_run"]:
        change = configuration.preview_join(view, given["groups"], few_copies=few)
        return await configuration.preview_change(node.start.transport, view, change)
    number = await configuration.join_groups(
        node.assembly.client,
        node.start.transport,
        given["groups"],
        expect=given.get("expect"),
        few_copies=few,
        deadline=asyncio.get_running_loop().time() + ACTION_SECONDS,
        progress=log.info,
    )
    return {"config": number}


@_action(["gids"], gids=_parse_gids, expect=json_integer)
async def leave(node: RunningNode, given: Fields) -> Fields:
    """Remove groups from the configuration."""
    return await _reassign(node, given, Leave(given["gids"]))


@_action(["shard", "gid"], shard=json_integer, gid=_parse_gid, expect=json_integer)
async def move(node: RunningNode, given: Fields) -> Fields:
    """Assign a shard to a group."""
    return await _reassign(node, given, Move(given["shard"], given["gid"]))


async def _reassign(node: RunningNode, given: Fields, change: Change) -> Fields:
    view = await _view(node, given)
    if given["dry_run"]:
        return await configuration.preview_change(node.start.transport, view, change)
    number = await configuration.reassign_shards(
        node.assembly.client,
        node.start.transport,
        change,
        expect=given.get("expect"),
        deadline=asyncio.get_running_loop().time() + ACTION_SECONDS,
        progress=log.info,
    )
    return {"config": number}


async def _view(node: RunningNode, given: Fields) -> View:
    view = await node.assembly.client.newest(timeout=given["timeout"])
    if given.get("expect") not in (None, view.config.number):
        raise ConfigChanged(view.config.number)
    return view


@_action(["gid", "node"], gid=json_integer, node=json_text)
async def transfer(node: RunningNode, given: Fields) -> Fields:
    """Transfer a group's leadership to a node."""
    relocation = await Relocation.create(
        node.assembly.client,
        node.start.transport,
        timeout=given["timeout"],
        deadline=asyncio.get_running_loop().time() + ACTION_SECONDS,
        progress=log.info,
    )
    gid, leader = given["gid"], given["node"]
    if not given["dry_run"]:
        await relocation.transfer_leadership(gid, leader)
        return {"gid": gid, "leader": leader}
    seen = await relocation.check_transfer(gid, leader)
    step = next_transfer(gid, leader, seen)
    steps = [] if isinstance(step, Complete | Wait) else describe_transfer(gid, leader, seen)
    waiting = [step.reason] if isinstance(step, Wait) else []
    return {"dry_run": True, "steps": steps, "waiting": waiting}


@_action([], node=json_text)
async def compact(node: RunningNode, given: Fields) -> Fields:
    """Free the disk space of deleted data on one node, or on all nodes."""
    view = node.view or await node.assembly.client.newest(timeout=ACTION_SECONDS)
    addresses = view.directory.client_addresses()
    nodes = [given["node"]] if "node" in given else []
    outcomes = compact_nodes(node.start.transport, addresses, nodes, COMPACT_SECONDS)
    return compaction_report([outcome async for outcome in outcomes])
