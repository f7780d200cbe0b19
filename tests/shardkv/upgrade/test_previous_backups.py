"""Tests that the backups of 0.9.0 can record their times on an upgraded node."""

import pytest

from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.cluster.backup.completion import serve_completions
from shardkv.protocol import admin
from shardkv.upgrade.previous_release.controller import serve_operations
from tests.support.controllers import ControllerWorld

NOW = 1_800_000_000


@pytest.mark.parametrize(
    ("method", "times"), [("backup.done", (NOW, None)), ("backup.point_done", (None, NOW))]
)
def test_an_empty_request_records_the_time(method: str, times: tuple) -> None:
    async def main() -> None:
        world = ControllerWorld(1)
        await world.start()
        controller, node = world.client(), world.network.transport(Address("node"))
        serve_operations(node, serve_completions(node, controller, lambda: NOW), pytest.fail, {})

        command = world.network.transport(Address("command"))
        await command.call(Address("node"), method, admin.encode(admin.Empty()), timeout=10)

        settings = (await controller.newest()).directory.settings
        assert (settings.last_backup, settings.last_point) == times

    run(main())
