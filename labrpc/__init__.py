"""RPC transports: gRPC for real clusters, and a simulated network for tests.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""
