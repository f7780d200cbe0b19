"""A thread class that lets the client recognize storage threads without importing the storage."""

from threading import Thread


class StorageThread(Thread):
    """A thread whose disk operations an event loop waits for.

    The garbage collector can run a program's finalizers on it. They must not wait for that loop.
    """
