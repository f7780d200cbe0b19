"""The shard controller, which assigns shards to replica groups.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""
