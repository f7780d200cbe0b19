"""The pytest plugin for the `*-again` make targets, which rerun the tests that have just failed.

A busy machine can make a test of real processes or sockets time out, so such a test is marked
`retryable` and gets a second attempt. All other tests are deterministic. If one of those has
failed, the plugin ends the run before any test starts, so that a second attempt cannot hide the
failure.
"""

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> None:
    refused = [item.nodeid for item in session.items if not item.get_closest_marker("retryable")]
    if refused:
        pytest.exit(
            "only tests marked `retryable` are retried, and these are not:\n" + "\n".join(refused),
            returncode=pytest.ExitCode.TESTS_FAILED,
        )
