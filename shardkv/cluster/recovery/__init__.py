"""Disaster recovery for a group that has permanently lost its quorum."""
