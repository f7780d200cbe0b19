"""How Redis values are represented in memory, in the store and in replies."""
