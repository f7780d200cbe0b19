"""Tests for TTLs over gRPC and in the CLI."""

import asyncio
import socket
from pathlib import Path

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from shardkv import aio
from shardkv.cli.main import run
from shardkv.grpc_api.service import TypedService

SECONDS = 5.0


def test_typed_writes_have_a_ttl(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as clerk:
            service = TypedService(lambda: clerk, lambda: None)  # type: ignore[arg-type, return-value]
            await service.put(kv.PutRequest(key=b"1", value=b"v", ttl_seconds=60), SECONDS)
            await service.append(kv.AppendRequest(key=b"2", value=b"v", ttl_seconds=60), SECONDS)
            await service.add(kv.AddRequest(key=b"3", ttl_seconds=60), SECONDS)
            writes = [
                kv.BatchOperation(key=b"4", put=b"v", ttl_seconds=60),
                kv.BatchOperation(key=b"5", append=b"v", ttl_seconds=60),
            ]
            await service.batch(kv.BatchRequest(operations=writes), SECONDS)
            total = kv.BatchOperation(key=b"6", add=3, ttl_seconds=60)
            await service.transact(kv.TransactRequest(writes=[total]), SECONDS)
            await service.put(kv.PutRequest(key=b"7", value=b"v"), SECONDS)

            left = [await clerk.remaining(b"%d" % number) for number in range(1, 8)]
            assert all(seconds is not None and 50 < seconds <= 60 for seconds in left[:6])
            assert left[6] is None

            for wrong in (0.0, 0.0004, -1.0, float("nan"), 1e12):
                with pytest.raises(Refused, match="ttl") as refused:
                    await service.put(
                        kv.PutRequest(key=b"8", value=b"v", ttl_seconds=wrong), SECONDS
                    )
                assert refused.value.code == "INVALID_ARGUMENT"
            gone = kv.BatchOperation(key=b"1", delete=True, ttl_seconds=60)
            with pytest.raises(Refused, match="must not have a TTL"):
                await service.batch(kv.BatchRequest(operations=[gone]), SECONDS)

    asyncio.run(main())


def test_typed_calls_support_keep_ttl_and_with_ttl(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as clerk:
            service = TypedService(lambda: clerk, lambda: None)  # type: ignore[arg-type, return-value]
            for number in range(1, 6):
                await clerk.put(b"%d" % number, "1", ttl=60)
            await service.put(kv.PutRequest(key=b"1", value=b"2", keep_ttl=True), SECONDS)
            await service.append(kv.AppendRequest(key=b"2", value=b"2", keep_ttl=True), SECONDS)
            await service.add(kv.AddRequest(key=b"3", keep_ttl=True), SECONDS)
            one = kv.BatchOperation(key=b"4", put=b"2", keep_ttl=True)
            await service.batch(kv.BatchRequest(operations=[one]), SECONDS)
            await service.put(kv.PutRequest(key=b"5", value=b"2"), SECONDS)

            ask = [kv.GetRequest(key=b"%d" % number, with_ttl=True) for number in range(1, 7)]
            replies = [await service.get(each, SECONDS) for each in ask]
            assert [each.value for each in replies] == [b"2", b"12", b"2", b"2", b"2", b""]
            assert all(50 < each.ttl_seconds <= 60 for each in replies[:4])
            assert not any(each.HasField("ttl_seconds") for each in replies[4:])
            both = kv.PutRequest(key=b"1", value=b"2", keep_ttl=True, ttl_seconds=60)
            with pytest.raises(Refused, match="mutually exclusive"):
                await service.put(both, SECONDS)
            with pytest.raises(Refused, match="session"):
                await service.get(kv.GetRequest(key=b"1", with_ttl=True, session=""), SECONDS)

    asyncio.run(main())


def test_typed_calls_change_and_renew_ttls(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as clerk:
            service = TypedService(lambda: clerk, lambda: None)  # type: ignore[arg-type, return-value]
            version = await clerk.put("k", "v")
            asked = kv.RemainingRequest(key=b"k")
            assert await service.remaining(asked, SECONDS) == kv.RemainingReply(found=True)

            expire = kv.ExpireRequest(key=b"k", ttl_seconds=60)
            assert (await service.expire(expire, SECONDS)).found
            left = await service.remaining(asked, SECONDS)
            assert left.found and 50 < left.seconds <= 60
            keys = [kv.RenewedKey(key=b"k", version=version), kv.RenewedKey(key=b"no", version=1)]
            assert (await service.renew(kv.RenewRequest(keys=keys), SECONDS)).gone == [b"no"]
            assert (await service.persist(kv.PersistRequest(key=b"k"), SECONDS)).found
            assert await service.remaining(asked, SECONDS) == kv.RemainingReply(found=True)

            absent = kv.ExpireRequest(key=b"no", ttl_seconds=60)
            assert not (await service.expire(absent, SECONDS)).found
            assert not (await service.persist(kv.PersistRequest(key=b"no"), SECONDS)).found
            assert await service.remaining(kv.RemainingRequest(key=b"no"), SECONDS) == (
                kv.RemainingReply(found=False)
            )
            with pytest.raises(Refused, match="ttl"):  # the TTL was omitted
                await service.expire(kv.ExpireRequest(key=b"k"), SECONDS)
            for wrong in ([], [keys[0], keys[0]], [kv.RenewedKey(key=b"k")]):
                with pytest.raises(Refused) as refused:
                    await service.renew(kv.RenewRequest(keys=wrong), SECONDS)
                assert refused.value.code == "INVALID_ARGUMENT"

    asyncio.run(main())


@pytest.mark.parametrize(
    "command",
    [
        ["put", "k", "v", "--ttl"],
        ["append", "k", "v", "--ttl"],
        ["add", "k", "--ttl"],
        ["expire", "k"],
    ],
    ids=lambda command: command[0],
)
@pytest.mark.parametrize("ttl", ["0", "0.0009", "never", "4000d", "316000000"])
def test_invalid_cli_ttl_is_a_usage_error(
    command: list[str], ttl: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error comes before any node is contacted. The endpoint is the test's own socket, which
    must receive no connection."""
    with socket.socket() as own:
        own.bind(("127.0.0.1", 0))
        own.listen()
        own.settimeout(0.0)
        endpoint = f"127.0.0.1:{own.getsockname()[1]}"
        status = run([*command, ttl, "--endpoints", endpoint, "--timeout", "0.2"])
        with pytest.raises(BlockingIOError):  # no connection is pending
            own.accept()

    assert status == 2
    assert repr(ttl) in capsys.readouterr().err
