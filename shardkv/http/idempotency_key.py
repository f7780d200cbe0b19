"""Reads `Idempotency-Key`, the name that a client gives its request
(`shardkv/statemachine/idempotency.py`).

`"order-7"` and `order-7` are one name: the quotes are the syntax of a string (RFC 9651, section
3.3.3). Version 0.1 took them for a part of the name. So what it has done for `"order-7"` is known
by another token than ours, and in an upgrade its nodes still do such requests.

What must hold: of all requests with this name one is done, whatever node they come by, old or new.
Without quotes that is so, as the token is the same. With quotes a new node first takes the old
token out of use: by a delete that no version of the key can meet, under that very token. It is a
command in the log of the shard, so one of the two comes first:

- The delete. An old node's request finds the name taken, and nothing is done (409).
- The request of an old node. Then the delete is refused, as a name that is used. The new request
  goes by the old token, too, and gets the answer that is recorded there.
"""

import asyncio
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from shardkv.errors import OutcomeUnknown, RequestNameReused, VersionMismatch
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, not_ready
from shardkv.http.requests import header
from shardkv.limits import INTEGER_MAX
from shardkv.node.auth.authorized_store import Store
from shardkv.protocol.commands import NAME_BYTES_MAX, IdempotencyKey
from shardkv.types import BatchOperation, Delete

IDEMPOTENCY: Final = b"idempotency-key"
_NAME: Final = re.compile(rb"[\x21-\x7e]([\x20-\x7e]{0,253}[\x21-\x7e])?")
_NEVER: Final = INTEGER_MAX
"""No key comes to this version."""


class IdempotencyHeader(NamedTuple):
    """The name of a request."""

    once: IdempotencyKey
    old: IdempotencyKey | None  # what version 0.1 knows it by, if that is something else

    async def token(
        self, clerk: Store, written: bytes | Sequence[BatchOperation], timeout: float
    ) -> IdempotencyKey:
        """What the request is to go by.

        Args:
            written: The key that it writes; or its operations, if it is a batch, since the names of
                batches count in the whole shard.

        Raises:
            Problem: nobody could say it in time; nothing was done.
        """
        if self.old is None:
            return self.once
        try:
            if isinstance(written, bytes):
                await clerk.delete(written, if_version=_NEVER, once=self.old, timeout=timeout)
            else:
                nothing = Delete(written[0].key, if_version=_NEVER)
                await clerk.batch((nothing,), once=self.old, timeout=timeout)
        except VersionMismatch:
            return self.once
        except RequestNameReused:
            return self.old
        except OutcomeUnknown:
            raise not_ready(
                "timed out checking whether the idempotency key was already used; the write "
                "was not applied"
            ) from None
        raise AssertionError(f"a key unexpectedly has version {_NEVER}")


def parse_idempotency_key(headers: Headers) -> IdempotencyHeader | None:
    """The name in a request's headers; None if the client gave it none.

    Raises:
        BadRequest: it is empty or too long, or not printable.
    """
    given = header(headers, IDEMPOTENCY)
    if given is None:
        return None
    is_quoted = len(given) > 2 and given.startswith(b'"') and given.endswith(b'"')
    name = given[1:-1] if is_quoted else given
    if not _NAME.fullmatch(name):
        raise BadRequest(
            f"Idempotency-Key must be 1 to {NAME_BYTES_MAX} printable ASCII characters"
        )
    return IdempotencyHeader(
        IdempotencyKey.named(name), IdempotencyKey.named(given) if is_quoted else None
    )


class Deadline:
    """What is left of a request's time, for one that takes several steps."""

    def __init__(self, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._at = self._loop.time() + seconds

    @property
    def left(self) -> float:
        return self._at - self._loop.time()
