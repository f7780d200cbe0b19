"""Index builds and query plans. `shardkv/client/indexes/` has what every write must check."""
