"""Pages for exports, which also list the keys that have a TTL (`protocol/export_pages.py`)."""

from shardkv.group.server.group import GroupServer
from shardkv.group.server.reads import read_list
from shardkv.group.statemachine.ttl import NEVER
from shardkv.protocol.export_pages import encode_export_page
from shardkv.protocol.lists import ListEntry, ListFrame


def read_export(server: GroupServer, frame: ListFrame) -> bytes:
    """Return an encoded page, whose rows and TTLs are from one state."""
    page = read_list(server, frame)
    tables = [server.machine.ttl_table(start.shard) for start in frame.cursors]
    if all(ttls is not None and ttls.next_check == NEVER for ttls in tables):
        return encode_export_page(page)  # This saves hashing each key to its shard.
    with_ttl = [at for at, row in enumerate(page.rows) if _may_have_ttl(server, row)]
    return encode_export_page(page, with_ttl)


def _may_have_ttl(server: GroupServer, row: ListEntry) -> bool:
    ttls = server.machine.ttl_table(server.routing(row.key))
    if ttls is None:  # The client asks the shard's owner.
        return True
    reader = server.replica.store.reader
    return ttls.next_check != NEVER and ttls.lookup(reader, row.key, row.version) is not None
