"""The Raft consensus algorithm, its storage and its multi-group host.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""
