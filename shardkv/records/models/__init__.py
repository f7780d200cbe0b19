"""Codecs that store dataclasses, pydantic models and msgspec structs as JSON."""
