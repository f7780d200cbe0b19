"""Typed views of a prefix: codecs, and the blocking and asyncio views that use them."""
