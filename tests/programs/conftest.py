"""The fixture that gives each program its own cluster and gateways."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.programs.deployment import Deployment
from tests.support.redis_gateways import two_gateways
from tests.support.redis_wire import real_server


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    """Two gateways to a new cluster or, with `PROGRAMS_SERVER=redis`, a real Redis server."""
    with ExitStack() as stack:
        if os.environ.get("PROGRAMS_SERVER") == "redis":
            port = stack.enter_context(real_server(tmp_path))
            cluster, urls = None, [f"redis://127.0.0.1:{port}"] * 2
        else:
            cluster, urls = stack.enter_context(two_gateways(tmp_path / "cluster"))
        yield Deployment(stack, tmp_path, cluster, urls)
