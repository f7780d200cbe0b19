"""Deterministic simulation testing: a whole cluster in virtual time, with faults and checkers.

Start reading at `scenario.py`.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""

from labrpc.system.support import refuse_import_on_windows

refuse_import_on_windows("the simulator", __name__)
