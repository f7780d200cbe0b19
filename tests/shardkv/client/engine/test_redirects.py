"""Tests that the client follows redirects for a migrating shard without busy-looping."""

import pytest

from shardctrler.types import ShardConfig
from shardkv.client.engine.redirects import HOPS_MAX, Redirects, RetryAction
from tests.support.stores import S0, S1, A, B, C, History


def config(*owners: int) -> ShardConfig:
    """Return the last configuration of a history in which shard 0 had these owners. C owns the
    other shards."""
    history = History()
    for owner in owners:
        history.then(owner, C, C, C)
    return history.configs[-1]


def test_shard_routes_to_its_owner_by_default() -> None:
    detours = Redirects()

    assert detours.target_group(config(A, B), S0) == B
    assert detours.target_group(config(A, B), S1) == C
    assert detours.target_group(config(A, 0), S0) == 0


def test_migrating_shard_routes_to_source_until_frozen() -> None:
    detours, now = Redirects(), config(A, B)

    assert detours.on_not_ready(now, S0, B, 2, A) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == A
    assert (
        detours.on_not_ready(now, S0, B, 2, A) is RetryAction.RETRY_NOW
    )  # the reply to a request that was already in flight to B
    detours.reset_hops(S0)
    assert detours.target_group(now, S0) == A
    assert detours.target_group(now, S1) == C

    assert detours.on_wrong_group(now, S0, A, (2,)) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == B


def test_redirect_loop_between_groups_backs_off() -> None:
    """Between freeze and install, the groups point at each other if the destination has forgotten
    that it requested the freeze."""
    detours, now = Redirects(), config(A, B)
    turns = []
    for _ in range(6):
        turns.append(detours.on_not_ready(now, S0, B, 2, A))
        turns.append(detours.on_wrong_group(now, S0, A, (2,)))

    assert turns.count(RetryAction.BACK_OFF) == len(turns) // (HOPS_MAX + 1)
    assert RetryAction.BACK_OFF in turns[: HOPS_MAX + 1]


def test_unresponsive_group_switches_between_old_and_new_owner() -> None:
    detours, now = Redirects(), config(A, B)

    detours.on_group_unresponsive(now, S0, A)
    assert detours.target_group(now, S0) == B, "A was not the current target"
    detours.on_group_unresponsive(now, S0, B)
    assert detours.target_group(now, S0) == A
    detours.on_group_unresponsive(now, S0, A)
    assert detours.target_group(now, S0) == B

    detours.on_group_unresponsive(now, S1, C)
    assert detours.target_group(now, S1) == C, "S1 has no recent previous owner"


def test_reply_with_newer_configuration_triggers_refresh() -> None:
    detours, now = Redirects(), config(A, B)

    assert detours.on_wrong_group(now, S0, B, (3,)) is RetryAction.REFRESH
    assert detours.on_not_ready(now, S0, B, 3, A) is RetryAction.REFRESH
    assert detours.target_group(now, S0) == B


def test_lagging_owner_redirects_to_previous_owner() -> None:
    detours, now = Redirects(), config(A, B)

    assert detours.on_wrong_group(now, S0, B, (1,)) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == A
    assert (
        detours.on_wrong_group(now, S0, A, (1,)) is RetryAction.RETRY_NOW
    )  # A does not have the shard either, so try the owner again
    assert detours.target_group(now, S0) == B
    assert detours.on_wrong_group(now, S0, B, (1,)) is RetryAction.BACK_OFF


@pytest.mark.parametrize("number", [1, 2])
def test_owner_is_retried_after_pause_without_other_candidate(number: int) -> None:
    """Either the owner is also the previous owner, or it already has the current configuration."""
    detours = Redirects()
    now = config(B, B) if number == 1 else config(A, B)

    assert detours.on_wrong_group(now, S0, B, (number,)) is RetryAction.BACK_OFF
    assert detours.target_group(now, S0) == B


def test_stale_reply_keeps_current_redirect() -> None:
    detours, now = Redirects(), config(A, B)
    detours.on_not_ready(now, S0, B, 2, A)

    assert detours.on_wrong_group(now, S0, B, (1,)) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == A


def test_clearing_redirects_routes_to_new_owner() -> None:
    detours = Redirects()
    detours.on_not_ready(config(A, B), S0, B, 2, A)

    detours.clear()

    assert detours.target_group(config(A, B, C), S0) == C


def test_a_chain_of_quick_configurations_is_followed_back() -> None:
    """The client knows that C owns the shard, but C lags, B waits for A, and A still serves it."""
    detours, now = Redirects(), config(A, B, C)

    assert detours.on_wrong_group(now, S0, C, (1,)) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == B
    assert detours.on_not_ready(now, S0, B, 2, A) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == A


def test_lagging_group_redirects_to_owner_in_its_configuration() -> None:
    """Two configurations later, B is both the owner and the previous owner. Without the redirect,
    the client would never ask A while B is busy transferring other shards."""
    detours, now = Redirects(), config(A, A, B, B)

    assert detours.on_wrong_group(now, S0, B, (2, A)) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == A


def test_redirects_follow_a_chain_of_lagging_groups() -> None:
    detours, now = Redirects(), config(A, B, C)

    assert detours.on_wrong_group(now, S0, C, (2, B)) is RetryAction.RETRY_NOW
    assert detours.on_wrong_group(now, S0, B, (1, A)) is RetryAction.RETRY_NOW
    assert detours.target_group(now, S0) == A


def test_forgotten_redirect_falls_back_to_owner() -> None:
    detours, now = Redirects(), config(A, B)
    detours.on_not_ready(now, S0, B, 2, A)

    detours.remove(S0)

    assert detours.target_group(now, S0) == B


def test_self_redirect_causes_a_pause() -> None:
    assert Redirects().on_not_ready(config(A, B), S0, B, 2, B) is RetryAction.BACK_OFF
