"""The client's side of indexes: catalogs, builds, query plans and unique values."""
