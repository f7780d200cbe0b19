"""What the nodes and clients of 0.9.0 need during a rolling upgrade.

A rolling upgrade works only from the previous release, so each release replaces this package.
"""
