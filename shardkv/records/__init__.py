"""Typed views of a prefix, with their codecs, models, indexes and queries."""
