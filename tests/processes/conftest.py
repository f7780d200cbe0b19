"""Fixture for a cluster shared across files, since starting one takes longer than most tests."""

from collections.abc import Iterator

import pytest

from tests.support.processes import Cluster, running


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes and two groups.

    Each test uses its own keys and locks, and leaves all nodes running. A file that needs a
    different cluster overrides this fixture.
    """
    with running(tmp_path_factory.mktemp("cluster"), groups=2) as cluster:
        yield cluster
