"""Administrative operations on a cluster: groups, membership, replication and users."""
