"""The client's request engine: routing, batching, retries and deduplication IDs."""
