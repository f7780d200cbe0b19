"""A gRPC client in pure Python, which is safe to use after a fork. Start with `http2.py`."""
