"""Features built on keys, transactions and watches: locks, leases, caches and files."""
