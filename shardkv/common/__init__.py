"""Definitions that every layer shares: limits, key routing, and the types of keys and results."""
