"""The blocking client's leases, which wrap those of `leases.py`."""

import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType

from shardkv.client.blocking import Cleanup, LoopCaller, blocking
from shardkv.errors import Closed, Forked, InvalidArgument
from shardkv.recipes import leases


class Lease:
    """A set of ephemeral keys that exist only while this process is alive.

    Create it with `Store.lease` and use it in a `with` statement. The keys are renewed in the
    background and deleted at the end of the block.

    Attributes:
        lost: A `threading.Event` that is set if one of the keys was deleted or overwritten by
            another client, or may have expired because no renewal has succeeded for 90% of the TTL.
            It is also set if the user may no longer renew a key, or if the cluster was replaced.
    """

    _on_loop: LoopCaller  # That of the process that entered the block.

    def __init__(
        self, make: Callable[[], leases.Lease], get_caller: Callable[[], LoopCaller]
    ) -> None:
        self.lost = threading.Event()
        self._new_lease = make
        self._get_caller = get_caller
        self._lease: leases.Lease | None = None

    def __enter__(self) -> "Lease":
        if self._lease is not None:
            raise InvalidArgument("a lease can be entered only once; create a new one with lease()")
        self._on_loop = self._get_caller()
        self._on_loop(self._open)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._on_loop(Cleanup(self._close))
        except Forked:
            return  # The parent process still holds the lease.
        except BaseException:
            with suppress(Closed):
                # A signal may have arrived before the loop started the call.
                self._on_loop(Cleanup(self._close))
            raise

    put = blocking(leases.Lease.put)
    delete = blocking(leases.Lease.delete)

    @property
    def _wrapped(self) -> leases.Lease:
        if self._lease is None:
            raise Closed("a lease can be used only inside its `with` block")
        return self._lease

    async def _open(self) -> None:
        self._lease = self._new_lease()
        self._lease._report_loss = self.lost.set
        await self._lease.__aenter__()

    async def _close(self) -> None:
        await self._wrapped.close()
