"""Overrides the `cluster` fixture for a file whose tests leave files or locks behind."""

from collections.abc import Iterator

import pytest

from tests.support.processes import Cluster, running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("cluster"), groups=2) as cluster:
        yield cluster
