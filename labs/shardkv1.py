"""The 2025 lab's shard controller, which moves shards between groups, and the store's clerk.

The controller is a library that keeps its state in a versioned key/value server (`kvsrv`), under
these keys:

- `config/<n>`: Configuration n, written once with a put at version 0. Exactly one of the
  controllers that compete to create configuration n wins, and the history never changes.
- `current`: The number of the latest configuration whose moves have finished. Publishing increments
  it by one, conditional on the version that was read, so a late publish changes nothing.

A configuration above `current` is *posted*, and any controller that finds it may perform its moves.
The moves may run twice, even concurrently (`labs.shardgrp`), and the configuration is published
after the last one finishes. A controller that learns that a group is past n has been deposed, and
stops. Every step is safe whenever it runs, so no lock or lease is needed.
"""

import asyncio
import logging
from base64 import b64decode, b64encode
from collections.abc import Mapping
from random import Random
from typing import Final, Protocol

from labrpc.sim.labnet import LabEnd
from labrpc.transport import Address
from labs.kv import Err, Read
from labs.server.transport import LabTransport
from labs.shardcfg import FIRST_NUMBER, ShardConfig, key2shard
from labs.shardctrler import uuid_of
from labs.shardgrp import Change, Deposed, GroupClerk
from raft.types import GroupId, NodeId
from shardctrler.codec import decode_config, encode_config
from shardctrler.types import (
    NO_GROUP,
    Directory,
    GroupInfo,
    GroupMember,
    ShardId,
    View,
    first_config,
    next_config,
)
from shardctrler.types import ShardConfig as GroupsConfig
from shardkv.errors import OutcomeUnknown, VersionMismatch
from shardkv.store.async_store import TIMEOUT_SECONDS_MAX, AsyncStore

log = logging.getLogger(__name__)

CURRENT: Final = "current"


class VersionedStore(Protocol):
    """The storage for the controllers' state, which is a `kvsrv` clerk."""

    async def get(self, key: str) -> Read: ...

    async def put(self, key: str, value: str, version: int) -> Err: ...


class ShardCtrler:
    """A shard controller. Several may run at once, and any of them may crash at any time.

    Args:
        store: Stores the configurations.
        ends: The endpoint for any server of any group, by name.
    """

    def __init__(self, store: VersionedStore, ends: Mapping[Address, LabEnd]) -> None:
        self._store, self._ends = store, ends
        self._history: dict[int, GroupsConfig] = {}
        self._groups: dict[tuple[GroupMember, ...], GroupClerk] = {}

    async def init_config(self, config: ShardConfig) -> None:
        """Store the first configuration. Its group already exists and owns every shard."""
        assert config.num == FIRST_NUMBER, config
        nobody = first_config(len(config.shards))
        first = next_config(nobody, config.shards, _infos(config), {})
        await self._post(first)
        await self._publish(first)

    async def init_controller(self) -> None:
        """Finish any change that an earlier controller started. Call this before any other use."""
        current = await self.current()
        while (posted := await self._posted(current.number + 1)) is not None:
            await self._carry_out(Change(current, posted))
            current = await self.current()

    async def change_config_to(self, new: ShardConfig) -> None:
        """Move the shards to where `new` assigns them, then make it the current configuration.

        Do nothing if another controller has already created a configuration with that number, or if
        `new` does not directly follow the current one. Return early if another controller takes
        over.
        """
        current = await self.current()
        if new.num != current.number + 1:
            return
        change = change_to(current, new)
        if await self._post(change.config):
            await self._carry_out(change)

    async def query(self) -> ShardConfig:
        """Return the current configuration."""
        current = await self.current()
        groups = {
            gid: [member.address for member in group.members]
            for gid, group in current.groups.items()
        }
        return ShardConfig(current.number, current.shards, groups)

    async def current(self) -> GroupsConfig:
        """Return the current configuration in the format that groups apply."""
        number = await self._store.get(CURRENT)
        assert number.err is Err.OK, "init_config must be called first"
        config = await self._posted(int(number.value))
        assert config is not None, f"{number} was published without being posted"
        return config

    # Posting and publishing

    async def _posted(self, number: int) -> GroupsConfig | None:
        config = self._history.get(number)
        if config is None:
            found = await self._store.get(f"config/{number}")
            if found.err is Err.NO_KEY:
                return None
            config = self._history[number] = decode_config(b64decode(found.value))
        return config

    async def _post(self, config: GroupsConfig) -> bool:
        """Post a configuration, and return whether it is the one stored under its number."""
        text = b64encode(encode_config(config)).decode()
        err = await self._store.put(f"config/{config.number}", text, 0)
        if err is Err.MAYBE:
            return (await self._store.get(f"config/{config.number}")).value == text
        return err is Err.OK

    async def _publish(self, config: GroupsConfig) -> None:
        """Make a configuration current, unless another controller has already done so.

        Nothing happens unless its predecessor is current.
        """
        before = config.number - 1
        read = await self._store.get(CURRENT)
        if (int(read.value) if read.err is Err.OK else 0) == before:
            await self._store.put(CURRENT, str(config.number), read.version)

    # Moving shards

    async def _carry_out(self, change: Change) -> None:
        """Perform the moves of a posted configuration concurrently, then publish it."""
        loop = asyncio.get_running_loop()
        moves = [
            loop.create_task(self._move(ShardId(shard), change))
            for shard, owner in enumerate(change.config.shards)
            if owner != change.before.shards[shard]
        ]
        try:
            await asyncio.gather(*moves)
        except Deposed as deposed:
            log.info("%s", deposed)
            for move in moves:
                move.cancel()
            await asyncio.gather(*moves, return_exceptions=True)
        else:
            await self._publish(change.config)

    async def _move(self, shard: ShardId, change: Change) -> None:
        """Move a shard from its last holder to its new owner. Raise `Deposed` if superseded."""
        source, target = change.config.previous[shard], change.config.shards[shard]
        if NO_GROUP in (source, target) or source == target:
            # The shard is parked in place, unparked by the same group, or newly created. No data
            # moves, so the group only needs the configuration.
            await self._group(source or target, change).freeze(shard, change)
            return
        copy = await self._group(source, change).freeze(shard, change)
        if copy is not None:  # otherwise an earlier controller already finished this move
            await self._group(target, change).install(shard, change, copy)
            await self._group(source, change).delete(shard, change)

    def _group(self, gid: GroupId, change: Change) -> GroupClerk:
        info = change.config.group(gid)
        assert info is not None, (gid, change)
        clerk = self._groups.get(info.members)
        if clerk is None:
            names = [member.address for member in info.members]
            clerk = self._groups[info.members] = GroupClerk(self._ends, names)
        return clerk


def change_to(current: GroupsConfig, new: ShardConfig) -> Change:
    """Return the change from the current configuration to `new`, in the groups' format."""
    groups = _infos(new)
    known = {**current.departed, **current.groups, **groups}
    return Change(current, next_config(current, new.shards, groups, known))


def _infos(config: ShardConfig) -> dict[GroupId, GroupInfo]:
    return {
        gid: GroupInfo(uuid_of(gid), tuple(GroupMember(NodeId(name), name) for name in names))
        for gid, names in config.groups.items()
    }


class _CurrentOnly:
    """Adapts the lab's controller to the interface that the production clerk uses."""

    def __init__(self, ctrler: ShardCtrler) -> None:
        self._ctrler = ctrler

    async def newest(self) -> View:
        return View(await self._ctrler.current(), Directory())


class Clerk:
    """A clerk for the whole store: the production clerk, set to retry until it gets a result.

    Args:
        ends: The endpoint for any server of any group, by name.
        ctrler: Provides the assignment of shards to groups.
    """

    def __init__(self, ends: Mapping[Address, LabEnd], ctrler: ShardCtrler, rng: Random) -> None:
        self._clerk = AsyncStore(
            LabTransport(ends),
            _CurrentOnly(ctrler),
            rng=rng,
            routing=key2shard,
            timeout=TIMEOUT_SECONDS_MAX,
        )

    async def get(self, key: str) -> Read:
        value, version = await self._clerk.get_row(key)
        if value is None:
            return Read("", 0, Err.NO_KEY)
        return Read(value.decode(), version, Err.OK)

    async def put(self, key: str, value: str, version: int) -> Err:
        """Write the key if its version is `version`, which is 0 for a key that does not exist.

        A lost reply never causes ErrMaybe, because the clerk's session migrates with the shard and
        records the result. The outcome is unknown only if the shard has expired the session.
        """
        try:
            await self._clerk.put(key, value, if_version=version)
        except VersionMismatch as mismatch:
            return Err.VERSION if mismatch.version else Err.NO_KEY
        except OutcomeUnknown:
            return Err.MAYBE
        return Err.OK

    async def close(self) -> None:
        """Abort the calls in flight."""
        await self._clerk.close()
