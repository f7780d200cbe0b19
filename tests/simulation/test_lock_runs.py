"""Tests for lock invariants K4 and K5 under contention and faults, including mutation tests."""

from collections.abc import Callable
from typing import Any, Final

import pytest

from shardctrler.types import ShardId
from shardkv.client.internals import ClientInternals
from shardkv.client.scope import outside
from shardkv.client.write_plan import WriteRequest, Written
from shardkv.common.types import KeyVersion
from shardkv.errors import LockTimeout
from shardkv.group.server import locks
from shardkv.group.server.group import GroupServer
from shardkv.protocol.locks import QueueRequest, QueueStatus
from shardkv.recipes.locks import QUERY_SECONDS, Claim, Lock, list_claims
from shardkv.store.async_store import AsyncStore
from simulator.lock_runs import play
from simulator.observer import InvariantBroken


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
def test_counter_under_lock_loses_no_update(seed: int) -> None:
    turns = play(seed)

    came = sum(turns.done.values()) + turns.refused
    assert came > 5, "too few increments completed to prove anything"


@pytest.mark.long_except("in a short queue alone")
@pytest.mark.parametrize(
    "keys_max",
    [1_000, 2, 0],
    ids=["the leader says who is next", "in a short queue alone", "nobody does"],
)
def test_counter_under_lock_loses_no_update_in_short_run(
    keys_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "KEYS_MAX", keys_max)
    if not keys_max:
        monkeypatch.setattr(ClientInternals, "queue_status", unknown)
    assert sum(play("short", 10.0).done.values()) > 3


async def unknown(*_: object) -> QueueStatus:
    """Return the status that a client gets for a node of an older version."""
    return QueueStatus.UNKNOWN


# Injected bugs


def names_no_claim(patch: pytest.MonkeyPatch) -> None:
    """Disable fencing, so that a client that has lost the lock can still write."""
    write = ClientInternals.write

    async def unfenced(self: Any, request: WriteRequest, timeout: float | None) -> Written:
        with outside():
            return await write(self, request, timeout)

    patch.setattr(ClientInternals, "write", unfenced)


def overtakes(patch: pytest.MonkeyPatch) -> None:
    """Create claims by conditional put, whose version may be lower than those of waiting claims."""
    put = AsyncStore.put

    async def conditional(self: AsyncStore, key: Any, value: Any, **more: Any) -> KeyVersion:
        if b"/lock/" in bytes(key if isinstance(key, bytes) else key.encode()):
            more["if_version"] = 0
        return await put(self, key, value, **more)

    patch.setattr(AsyncStore, "put", conditional)


def looks_at_the_queue_once(patch: pytest.MonkeyPatch) -> None:
    """Treat a claim as first in the queue as soon as its predecessor is gone."""

    async def comes_first(self: Lock, claim: Claim, until: float) -> bool:
        claims = await list_claims(self._store, self._prefix, QUERY_SECONDS, values=False)
        at = next((at for at, row in enumerate(claims) if row.key == claim.key), 0)
        if at and not await self._wait_until_gone(claims[at - 1], until):
            raise LockTimeout("too late")
        return await claim.confirm()

    patch.setattr(Lock, "_watch_until_first", comes_first)
    patch.setattr(ClientInternals, "queue_status", unknown)


def says_first_too_early(patch: pytest.MonkeyPatch) -> None:
    """Make the leader report a key as first as soon as its direct predecessor is gone."""
    before = locks._find_predecessor
    known: dict[bytes, bytes] = {}

    def once(server: GroupServer, shard: ShardId, question: QueueRequest) -> QueueStatus | bytes:
        found = before(server, shard, question)
        if not isinstance(found, bytes):
            return found
        return found if known.setdefault(question.key, found) == found else QueueStatus.FIRST

    patch.setattr(locks, "_find_predecessor", once)


BUGS: Final[dict[str, Callable[[pytest.MonkeyPatch], None]]] = {
    "names no claim": names_no_claim,
    "overtakes": overtakes,
    "looks at the queue once": looks_at_the_queue_once,
    "says first too early": says_first_too_early,
}
SEEDS: Final = {
    "names no claim": 1, "overtakes": 1, "looks at the queue once": 1, "says first too early": 1,
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_checker_detects_injected_lock_bugs(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    BUGS[bug](monkeypatch)

    with pytest.raises(InvariantBroken, match=r"K[45]"):
        play(SEEDS[bug])
