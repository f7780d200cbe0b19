"""The pytest plugin with which `make test-paused` skips tests in virtual time.

A pause cannot affect a simulation. No marker identifies these tests, so each one is skipped when
it calls `labrpc.sim.loop.run`.
"""

from collections.abc import Coroutine, Iterator

import pytest

from labrpc.sim.loop import VirtualLoop


def pytest_configure(config: pytest.Config) -> None:
    # A skipped test has already created the coroutines that it was about to run.
    config.addinivalue_line("filterwarnings", "ignore:coroutine .* was never awaited")


@pytest.fixture(scope="session", autouse=True)
def skip_simulations() -> Iterator[None]:
    run_main = VirtualLoop.run_main

    def skip(loop: VirtualLoop, main: Coroutine) -> object:
        if loop.time() > 0:  # A fixture has driven this loop itself, and is now cleaning up.
            return run_main(loop, main)
        pytest.skip("runs in virtual time")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(VirtualLoop, "run_main", skip)
        yield
