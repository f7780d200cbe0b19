"""The Raft driver: persists, sends and applies the core's output for all groups on a node."""
