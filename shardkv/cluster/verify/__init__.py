"""Consistency checks that compare the replicas of a group and detect divergence."""
