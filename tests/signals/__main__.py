"""Checks the health signals of simulated clusters.

The exit status is 1 if a seed fails, or if a campaign of at least 1000 seeds never reaches one of
the situations in `probes.py`.
"""

import sys

from tests.signals.probes import REQUIRED
from tests.signals.runner import simulate
from tests.signals.scenario import generate
from tests.support.campaigns import Campaign, main

if __name__ == "__main__":
    campaign = Campaign("tests.signals", __doc__, generate, simulate, REQUIRED)
    sys.exit(main(campaign))
