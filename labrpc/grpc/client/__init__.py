"""The calling side of the transport. Start with `client.py`, and `blocking.py` for threads."""
