"""Storage for Raft logs and state machines on LevelDB, with additional durability checks."""
