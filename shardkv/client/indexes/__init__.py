"""What a write must know about indexes: the catalogs, and the guards of unique values."""
