"""Users, key selections and a model of prefix permissions, for the permission matrix tests.

The model shares no code with the product. It treats a selection and a permitted prefix as intervals
of byte strings, and it observes changes in the replicas' rows rather than through a client.
"""

import asyncio
from typing import NamedTuple

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.access.table import ANYBODY, User, UserTable
from shardkv.common.types import Put
from shardkv.protocol.files import HIDDEN
from simulator.cluster import SimCluster
from simulator.node import HINTS
from tests.support.http import SimFront
from tests.support.limited_users import SHARDS, AuthorizedCluster
from tests.support.users import OPS, SALT, user

READ, WRITE = "read", "write"
USERS = {
    each.name: each
    for each in (
        User(ANYBODY, reads=(b"a/",), writes=(b"b/",)),
        user("several", reads=[b"a/"], writes=[b"b/", b"d/"]),
        user("reads-all", reads=[b""], writes=[b"b/"]),
        user("read-only", reads=[b"a/", b"b/"]),
        user("reads-all-only", reads=[b""]),
        user("write-only", writes=[b"b/"]),
        user("reads-wider", reads=[b"b"], writes=[b"b/1"]),
        user("writes-wider", reads=[b"b/1"], writes=[b"b/"]),
        user("adjacent", reads=[b"c/", b"c0"], writes=[b"b/", b"b0"]),
        user("backup", reads=[b"b/"])._replace(can_back_up=True),
        user("no-keys"),
        user("writes-all", writes=[b""]),
    )
}
TABLE = UserTable(SALT, (*USERS.values(), OPS))
OWN = "b/1own"
"""A key that every user with a write prefix may write. Requests use it to accompany another key."""


class Keys(NamedTuple):
    """The keys that a request selects: one key, or those within a prefix and bounds."""

    key: str | None = None
    prefix: str | None = None
    start: str | None = None
    end: str | None = None

    @property
    def fields(self):
        return {name: value for name, value in self._asdict().items() if value is not None}

    @property
    def binary(self):
        return {name: value.encode() for name, value in self.fields.items()}

    def is_within(self, prefix):
        if self.key is not None:
            return owning_name(self.key).startswith(prefix)
        lo = max(self.prefix or "", self.start or "")
        hi = min(successor(self.prefix or ""), self.end or successor(""))
        return prefix <= lo and hi <= successor(prefix)


def successor(prefix):
    """Return the first string after all that have this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1) if prefix else "\U0010ffff"


def owning_name(key):
    """Return the name by which a key is authorized: a hash tag's braces do not count."""
    return key.replace("{", "").replace("}", "")


def may(one, need, keys):
    """Return whether a user has a permission for all selected keys, through a single prefix."""
    prefixes = one.writes if need == WRITE else (*one.reads, *one.writes)
    return any(keys.is_within(prefix.decode()) for prefix in prefixes)


KEYS = [Keys(key) for key in ("b/1", "a/1", "c/1", "b", "b/2", "b0", "d/1", "{b/1}t", "{a/1}b/")]
PREFIXES = [Keys(prefix=prefix) for prefix in ("b/1", "a/", "c/", "b", "", "b/", "b0", "d/")]
RANGES = [
    Keys(start=start, end=end)
    for start, end in (
        ("b/1", "b/1z"),  # within a prefix
        ("a/0", "a/9"),
        ("c/0", "c/9"),
        ("b/", "b0"),  # exactly a prefix
        ("a/", "a0"),
        ("b", "b/2"),  # across the lower edge
        ("b/1", "b00"),  # across the upper edge, into an adjacent prefix
        ("b/", "b1"),  # exactly two adjacent prefixes
        ("b/1", "d/2"),  # across the gap between two prefixes
        ("a/1", "b/2"),  # from a readable prefix into a writable one
        ("b/1", None),  # open
        ("d/", None),
        (None, "b/2"),
        ("", None),  # all keys
    )
]
BOUNDED_PREFIXES = [
    Keys(None, prefix, start, end)
    for prefix in ("b/1", "a/", "c/")
    for start, end in (("a", "e"), ("", None))
]
"""Prefixes with bounds outside them, which must not extend the selection."""
UNNAMED = tuple(
    f"{start}withheld"
    for start in ("+", "a/", "a0", "b.", "b/1", "b/", "b0", "b1", "c/", "d/", "d0", "~")
)
"""Keys around the edges of the prefixes. No request names them, so no denial quotes them.

Responses are searched for these names, so they must be too long to occur in a checksum by chance.
"""
FILE = ".file"
"""The suffix of the file that is stored next to each key."""


def secret(key):
    return f"<value of {key}>"


class Matrix:
    """One node with two groups, all endpoints, and data inside and outside every prefix."""

    def __init__(self, cluster, front):
        self.cluster, self.front = cluster, front
        self.native = AuthorizedCluster(cluster, front.logins.authenticator)
        self.ops = self.native.ops
        (self.node,) = cluster.nodes.values()
        self._applied, self._rows = None, {}

    def rows(self):
        """Return each stored key's data row and TTL row, by row kind and key."""
        servers = [group.server for group in self.node.assembly.groups.values()]
        applied = [server.machine._index for server in servers]
        if applied != self._applied:
            self._applied, self._rows = applied, {}
            for server in servers:
                for shard in filter(server.machine.serves, range(SHARDS)):
                    base, _ = server.machine.row_range(shard)
                    for lo, hi in ((b"d", b"d" + HIDDEN), (b"l", b"l" + HIDDEN)):
                        for key, row in server.replica.store.reader.range(base + lo, base + hi):
                            self._rows[lo[:1], key[len(base) + 1 :].decode("latin-1")] = row
        return self._rows

    def changed_since(self, before):
        now = self.rows()
        return set() if now is before else {key for (_, key), _ in before.items() ^ now.items()}

    def version(self, key):
        return int.from_bytes(self.rows().get((b"d", key), b"\0\1")[1:9], "big")

    async def store(self, keys):
        """Write keys or files with a value that names them. Keys get a TTL that can be changed."""
        files = [key for key in keys if key.endswith(FILE)]
        if plain := [Put(key, secret(key), ttl=90_000) for key in keys if key not in files]:
            await self.ops.txn([], plain)
        for key in files:
            async with self.ops.files.open(key, "wb") as file:
                await file.write(secret(key).encode())
        if keys:
            await settle()


async def settle():
    """Wait for the work that continues after a response, such as finishing a transaction."""
    await asyncio.sleep(0.05)


def with_matrix(directory, scenario):
    """Run a scenario in virtual time."""

    async def main():
        cluster = SimCluster(RngStreams("matrix"), nodes=1, groups=2, replicas=1, nshards=SHARDS)
        clerk, controller = await cluster.bootstrap()
        (node,) = cluster.nodes.values()
        node.assembly.start_hinted_handoff(node.drive.disk(HINTS), [""], wall_ms=lambda: 0)
        matrix = Matrix(cluster, SimFront(node, directory, TABLE, get_writes=True))
        async with matrix.native.closing as closing:
            for each in (controller, clerk, matrix.front):
                closing.push_async_callback(each.close)
            await clerk.delete_prefix("none/")  # raises the groups' feature level
            await asyncio.sleep(1)
            return await scenario(matrix)

    return run(main())
