"""A Redis gateway in front of the cluster of `permission_matrix.py`."""

import asyncio
from contextlib import asynccontextmanager
from random import Random

from shardkv.protocol.access import Identity
from shardkv.redis.accounts import StoreSession
from shardkv.redis.gateway import Gateway
from tests.support.permission_matrix import with_matrix
from tests.support.redis_cluster import Client
from tests.support.users import secret


class Gateways:
    """One gateway for all users, so that its caches are shared if they can be. Also its `Store`."""

    def __init__(self, matrix):
        self.matrix = matrix
        time = asyncio.get_running_loop().time
        self.gateway = Gateway(self, lambda: 1_700_000_000 + time(), Random(0))
        self.gateway.timer = time

    @asynccontextmanager
    async def open_session(self, credential):
        one = self.matrix.native.authenticator.users.table.user(credential.name)

        async def who(is_used):
            return Identity(one.name, one.is_operator, one.reads, one.writes)

        yield StoreSession(self.matrix.native.clerk(one), who), await who(False)

    async def salt(self):
        return b""

    async def client(self, one):
        client = Client(self.gateway)
        assert await client.ask(["AUTH", secret(one.name).token]) == "OK"
        return client


def with_gateway(directory, scenario):
    async def main(matrix):
        gateways = Gateways(matrix)
        await gateways.gateway.accounts.check_cluster()
        try:
            await scenario(matrix, gateways)
        finally:
            for connection in [*gateways.gateway.connections.values()]:
                connection.abort()
            await asyncio.sleep(0)
            await gateways.gateway.accounts.close()

    with_matrix(directory, main)
