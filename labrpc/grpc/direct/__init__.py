"""Direct connections, a plain TCP fast path alongside gRPC. Start with `direct.py`."""
