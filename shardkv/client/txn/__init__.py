"""Client-side transactions: the two-phase commit coordinator, snapshots and TTL writes."""
