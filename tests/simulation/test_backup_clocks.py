"""Tests that one wrong clock does not shift the recorded time of a backup."""

import pytest

from labrpc.sim.loop import run
from shardctrler.settings import last_backup_time
from shardkv.cluster.backup.completion import report_completion, serve_completions
from shardkv.protocol.admin import CLOCK
from tests.support.backup_runs import quiet_cluster

pytestmark = pytest.mark.long

NOW, DAY = 1_800_000_000, 86400


@pytest.mark.parametrize(
    ("errors", "own_error", "old_nodes", "blamed"),
    [
        ((DAY, 0, 0), 0, (), ["n1"]),
        ((-DAY, 0, 0), 0, (), ["n1"]),
        ((DAY, 0, 0), DAY, (), ["n1"]),  # The backup runs on the machine with the wrong clock.
        ((DAY, 0), 0, (), ["n1"]),
        ((-DAY, 0), 0, (), ["n1"]),
        ((0, 0), DAY, (), []),
        ((0,), DAY, (), []),
        ((0, 5, 9), 0, (), []),
        ((DAY, 0, 0), 0, ("n1",), []),
        ((0, 0, 0), 0, ("n1", "n2", "n3"), []),
    ],
)
def test_the_time_comes_from_a_clock_that_the_others_confirm(errors, own_error, old_nodes, blamed):
    error_of = {f"n{number}": error for number, error in enumerate(errors, 1)}

    async def main() -> None:
        async with quiet_cluster("clocks") as scene:
            for name, error in error_of.items():
                node = scene.cluster.nodes[name]
                node.wall_error = NOW + error - node.wall()
                serve_completions(node.transport, node.assembly.client, lambda e=error: NOW + e)
            call, warnings = scene.transport.call, []

            async def call_with_old_nodes(to, method, body, *, timeout):
                is_unknown = method == CLOCK and to in old_nodes
                return await call(to, "unknown" if is_unknown else method, body, timeout=timeout)

            scene.transport.call = call_with_old_nodes

            why = await report_completion(
                scene.transport, error_of, NOW + own_error, warnings.append
            )

            assert (why, last_backup_time((await scene.controller.newest()).directory)) == ("", NOW)
            assert [name for name in error_of if name in "".join(warnings)] == blamed

    run(main(), seed="clocks")
