"""Runs applications against a simulated cluster, for the `shardkv_sim` pytest fixture."""
