"""Wait for shared work without canceling it."""

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def wait_shielded(work: "asyncio.Future[T]") -> T:
    """Return the result of `work`, which continues if the caller is canceled.

    Its owner must then handle a failure. Since Python 3.14, `asyncio.shield` logs that failure as
    an error, even if the owner expects it.
    """
    if not work.done():
        await asyncio.wait([work])
    return work.result()
