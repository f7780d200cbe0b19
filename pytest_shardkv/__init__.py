"""The pytest plugin, which provides the `shardkv_store` and `shardkv_cluster` fixtures.

pytest imports this module in every test run of an environment that has shardkv installed. It is
therefore outside the `shardkv` package, and imports that package only when a fixture is used.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from shardkv import Store
    from shardkv.testing import LocalCluster

_PACKAGES = ("labrpc", "raft", "shardctrler", "shardkv", "simulator")


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Keep pytest from rewriting the assertions in shardkv's own packages.

    pytest marks every package in a plugin's distribution for rewriting, which bypasses the bytecode
    that pip compiled. That adds seconds to each run in a new or read-only environment. There is no
    public way to remove a mark, so if pytest renames this attribute, runs only become slower.

    The marker in each package's docstring covers only that module. It prevents pytest's warning
    about a package that was imported before pytest started.
    """
    marked: set[str] = getattr(early_config.pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked -= {name for name in marked if name.partition(".")[0] in _PACKAGES}


@pytest.fixture
def shardkv_store() -> Iterator[Store]:
    """An empty in-memory shardkv store, which is discarded after the test."""
    import shardkv

    with shardkv.open(":memory:") as store:
        yield store


@pytest.fixture
def shardkv_cluster(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[LocalCluster]:
    """A new shardkv cluster of three node processes, with `connect()` and `kill_leader()`.

    During the test, `SHARDKV_ENDPOINTS` names this cluster and the other `SHARDKV_` variables are
    unset, so `shardkv.connect()` without arguments cannot reach a production cluster.
    """
    from shardkv.settings.env import PREFIX, variable
    from shardkv.testing import LocalCluster

    for name in [name for name in os.environ if name.startswith(PREFIX)]:
        monkeypatch.delenv(name)
    with LocalCluster(tmp_path_factory.mktemp("shardkv")) as cluster:
        monkeypatch.setenv(variable("endpoints"), cluster.endpoints)
        yield cluster
