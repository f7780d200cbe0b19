"""Builds listing requests, and a group's replies to them."""

from types import SimpleNamespace

from shardkv.group.server.listing import scan_page
from shardkv.protocol.list_pages import ListRequest, PageOptions
from tests.support.stores import S0


def list_request(gid, prefix=b"", **fields):
    """Return a linearizable request for shard 0, with these fields of it or of its options."""
    options = PageOptions(gid, 0, False, 0, True, 10**6, 10**9, (S0,))
    changed = {name: fields.pop(name) for name in PageOptions._fields if name in fields}
    return ListRequest(options._replace(**changed), prefix, **fields)


def list_reply(group, **fields):
    """Return the reply of a replica that has applied the group's state."""
    replica = SimpleNamespace(
        age=0.0, applied=group.index, store=SimpleNamespace(reader=group.rows)
    )
    server = SimpleNamespace(machine=group.machine, replica=replica)
    return scan_page(server, list_request(group.gid, **fields))
