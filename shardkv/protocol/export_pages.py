"""Messages of the `list.export` RPC, which is `list` (`lists.py`) plus which keys have a TTL.

========  ==========================================================================
request   the request of `list`
response  [the fields of a `list` response, ..., [position of a row with a TTL, ...]]
========  ==========================================================================

The replica reads the rows and their TTL entries in one event loop iteration. A row that the
response does not name therefore had no TTL at the listed version. A separate query cannot show that
without checking the version of every key, because a key that has just expired has no TTL either.
"""

from collections.abc import Sequence
from typing import Any, Final

from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.protocol.fields import list_of, uint
from shardkv.protocol.kv import message, pack
from shardkv.protocol.lists import (
    REPLY_FIELDS,
    ListEntry,
    ListReply,
    check_progress,
    named_tuples,
    reply_fields,
)

LIST_EXPORT: Final = "list.export"


class KnownTtlRow(ListEntry):
    """A listed key whose remaining TTL, in seconds, was read together with its value."""

    ttl: float | None = None


class PermanentRow(KnownTtlRow):
    """A listed key that is known to have had no TTL. Any other `ListEntry` may have one."""


def encode_export_page(page: ListReply, with_ttl: Sequence[int] = ()) -> bytes:
    return pack((*reply_fields(page), with_ttl))


def _make_export_page(*fields: Any) -> ListReply:
    page, with_ttl = ListReply(*fields[:-1]), set(fields[-1])
    marked = named_tuples(PermanentRow, page.rows)
    rows = [page.rows[at] if at in with_ttl else row for at, row in enumerate(marked)]
    return page._replace(rows=tuple(rows))


decode_export_page: Final = message(
    _make_export_page,
    *REPLY_FIELDS,
    list_of("rows with a TTL", uint("position"), 0, PAGE_ROWS_MAX),
    rule=check_progress,
)
