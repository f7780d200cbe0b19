"""The pytest plugin that configures Hypothesis for every test.

By default, a test generates its examples from a fixed seed and reports the first one that fails.
That example is not shrunk. Hypothesis has no setting that limits the time for shrinking, and one
example may open a store, so a failing test would seem to hang until its timeout.

To get a minimal example, run the failing test with `--hypothesis-profile=shrink --timeout=0`.
"""

from importlib.util import find_spec

import pytest

LARGE_REPR = "ignore:Generating overly large repr"
"""As an error, this warning about a large example would replace the failed assertion."""


@pytest.hookimpl(tryfirst=True)  # Hypothesis's own hook then applies `--hypothesis-profile`.
def pytest_configure(config: pytest.Config) -> None:
    if find_spec("hypothesis") is None:  # The labs run without it.
        return
    from hypothesis import Phase, settings

    repeatable = settings(settings.get_profile("ci"), report_multiple_bugs=False)
    phases = [Phase.explicit, Phase.generate]
    settings.register_profile("ci", repeatable, phases=phases)
    settings.register_profile("shrink", repeatable, phases=[*phases, Phase.shrink])
    settings.load_profile("ci")
    config.addinivalue_line("filterwarnings", LARGE_REPR)
