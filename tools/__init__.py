"""Scripts that install, compile and package shardkv. They are not part of the wheel."""
