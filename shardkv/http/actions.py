"""Operator actions over HTTP: `shardkv ctl` join, leave, move, transfer and compact.

Each action takes a JSON body and requires a `Shardkv-Confirm` header that holds the action's name.
By default, actions are accepted only from the local machine (see `browser_origin.py`). The optional
`expect` field is the configuration number that the operator last saw. If the cluster has a newer
configuration, the action fails with 409 and has no effect.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from shardctrler.errors import ConfigChanged
from shardkv.cluster.admin import configuration
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.compaction import compact_nodes, compaction_report
from shardkv.cluster.admin.configuration import (
    GID_MAX,
    NODES_PER_GROUP_MAX,
    GroupExistsElsewhere,
    TooFewReplicas,
    UnknownNode,
)
from shardkv.cluster.admin.operator import MembersRefused
from shardkv.cluster.admin.relocation import Relocation
from shardkv.http.browser_origin import check_action
from shardkv.http.context import RequestContext, require_started
from shardkv.http.limits import ACTION_BODY_BYTES_MAX, ACTION_SECONDS
from shardkv.http.node_view import RunningNode
from shardkv.http.problems import BadRequest, Problem
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import expect_json, json_flag, json_integer, json_text, parse_json
from shardkv.protocol.admin import COMPACT_SECONDS
from shardkv.settings.table import ConfigError

log = logging.getLogger("shardkv.http.actions")

GROUPS_MAX: Final = 64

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
        log.warning(
            "operator action requested over HTTP: %s", act.__name__, extra={"by": request.client}
        )
        try:
            return json_reply(await act(node, given))
        except (ConfigError, UnknownNode, GroupExistsElsewhere) as error:
            raise BadRequest(str(error)) from None
        except (MembersRefused, TooFewReplicas) as error:
            raise Problem(409, "change-refused", str(error)) from None

    return lambda act: partial(handle, act)


@_action(["groups"], groups=_parse_groups, few_copies=json_flag, expect=json_integer)
async def join(node: RunningNode, given: Fields) -> Fields:
    """Add groups to the configuration, bootstrapping new groups on their nodes."""
    view = await node.assembly.client.newest(timeout=ACTION_SECONDS)
    expect = given.get("expect")
    if expect is not None and expect != view.config.number:
        raise ConfigChanged(view.config.number)
    number = await configuration.join_groups(
        node.assembly.client,
        node.start.transport,
        given["groups"],
        expect=given.get("expect"),
        few_copies=given.get("few_copies", False),
        deadline=asyncio.get_running_loop().time() + ACTION_SECONDS,
        progress=log.info,
    )
    return {"config": number}


@_action(["gids"], gids=_parse_gids, expect=json_integer)
async def leave(node: RunningNode, given: Fields) -> Fields:
    """Remove groups from the configuration."""
    number = await node.assembly.client.leave(
        given["gids"], expect=given.get("expect"), timeout=ACTION_SECONDS
    )
    return {"config": number}


@_action(["shard", "gid"], shard=json_integer, gid=_parse_gid, expect=json_integer)
async def move(node: RunningNode, given: Fields) -> Fields:
    """Assign a shard to a group."""
    number = await node.assembly.client.move(
        given["shard"], given["gid"], expect=given.get("expect"), timeout=ACTION_SECONDS
    )
    return {"config": number}


@_action(["gid", "node"], gid=json_integer, node=json_text)
async def transfer(node: RunningNode, given: Fields) -> Fields:
    """Transfer a group's leadership to a node."""
    relocation = await Relocation.create(
        node.assembly.client,
        node.start.transport,
        timeout=ACTION_SECONDS,
        deadline=asyncio.get_running_loop().time() + ACTION_SECONDS,
        progress=log.info,
    )
    await relocation.transfer_leadership(given["gid"], given["node"])
    return {"gid": given["gid"], "leader": given["node"]}


@_action([], node=json_text)
async def compact(node: RunningNode, given: Fields) -> Fields:
    """Free the disk space of deleted data on one node, or on all nodes."""
    view = node.view or await node.assembly.client.newest(timeout=ACTION_SECONDS)
    addresses = view.directory.client_addresses()
    nodes = [given["node"]] if "node" in given else []
    outcomes = compact_nodes(node.start.transport, addresses, nodes, COMPACT_SECONDS)
    return compaction_report([outcome async for outcome in outcomes])
