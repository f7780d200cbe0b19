"""The two `Store` classes that programs use, which combine the client with the features above it.

- `async_store.py` is `shardkv.aio.Store`, which inherits most methods from `keys.py`, `listings.py`
  and `compound.py`. `lazy.py` lets it connect at its first call.
- `blocking_store.py` is `shardkv.Store`. It runs the same methods on a background event loop, but
  `calling_thread.py` makes the first attempt of a small call on the caller's own thread.
- `environment.py` finds the endpoints, certificates and credentials in the environment.
"""
