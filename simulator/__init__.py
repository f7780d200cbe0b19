"""Deterministic simulation testing: a whole cluster in virtual time, with faults and checkers.

Start reading at `scenario.py`.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""
