"""The listening side of the transport. Start with `server.py`."""
