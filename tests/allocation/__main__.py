"""Runs the production healer on generated clusters.

The exit status is 1 if a seed fails, or if a campaign of at least 1000 seeds never reaches one of
the situations in `probes.py`.
"""

import sys

from tests.allocation.probes import REQUIRED
from tests.allocation.runner import shrink, simulate
from tests.allocation.scenario import Scenario, generate
from tests.support.campaigns import Campaign, main

if __name__ == "__main__":
    campaign = Campaign(
        "tests.allocation", __doc__, generate, simulate, REQUIRED, Scenario.from_file, shrink
    )
    sys.exit(main(campaign))
