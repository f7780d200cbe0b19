"""Deterministic simulation testing: a whole cluster in virtual time, with faults and checkers.

Start reading at `scenario.py`.
"""
