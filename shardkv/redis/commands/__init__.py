"""Implementations of Redis commands, one module per data type, and the command table."""
