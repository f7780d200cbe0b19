"""Tests for the warning that `admin_password_file` is ignored."""

from collections.abc import Callable

import pytest

from shardkv.node.auth.ignored_password import warn_if_bootstrapped


class Feed:
    """A feed whose configurations arrive when the test publishes them."""

    def __init__(self) -> None:
        self.view: object | None = None
        self.number = 0
        self._listeners: list[Callable[[], None]] = []

    def listen(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)

    def unlisten(self, listener: Callable[[], None]) -> None:
        self._listeners.remove(listener)

    def publish(self, number: int) -> None:
        self.view, self.number = object(), number
        for listener in tuple(self._listeners):
            listener()


@pytest.mark.parametrize(
    ("at_start", "at_first_view", "first_number", "warnings"),
    [
        pytest.param([], [0], 0, 0, id="sees the bootstrap in progress"),
        pytest.param([], [0, 1], 1, 0, id="hears from the controller only after the bootstrap"),
        pytest.param([], [], 1, 1, id="joins later"),
        pytest.param([0, 1], [0, 1], 1, 1, id="restarts"),
    ],
)
def test_only_a_node_that_started_after_the_bootstrap_warns(
    caplog: pytest.LogCaptureFixture,
    at_start: list[int],
    at_first_view: list[int],
    first_number: int,
    warnings: int,
) -> None:
    feed, replicas = Feed(), set(at_start)
    warn_if_bootstrapped(feed, replicas)

    replicas.update(at_first_view)
    feed.publish(first_number)
    feed.publish(first_number + 1)

    assert caplog.text.count("admin_password_file is ignored") == warnings
