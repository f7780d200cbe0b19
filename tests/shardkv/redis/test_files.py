"""Tests Redis commands on keys that hold files."""

from tests.support.redis_cluster import World, gateway_test


async def write_file(world: World, key: str) -> None:
    async with world.kv.files.open(key, "wb") as file:
        await file.write(b"content")


@gateway_test
async def test_generic_commands_treat_a_file_as_a_key_of_its_own_type(world: World) -> None:
    client = world.client()
    await write_file(world, "file")
    await client.ask("MSET a 1 b 2")

    assert await client.ask("TYPE file") == "file"
    assert await client.ask("MGET a file") == ["1", None]
    assert await client.ask("EXPIRE file 100") == 1
    for command in ("GET file", "RPUSH file x", "RENAME file a", "COPY file c", "MOVE file 1"):
        assert (await client.ask(command)).startswith("WRONGTYPE"), command
    assert await client.ask("MULTI", "EXISTS file c", "TTL file", "GET a", "EXEC") == [1, 100, "1"]
    async with world.kv.files.open("file") as file:
        assert await file.read() == b"content"

    assert await client.ask("DEL a file b") == 3
    assert await client.ask("DBSIZE") == 0
