"""Tests for `audit.log`: what the endpoints record, aggregation and non-blocking writes."""

import asyncio
import json
import os
import select
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.grpc.server.authorization import PeerInfo
from labrpc.sim.loop import run
from shardctrler import protocol as ctrl
from shardctrler.commands import (
    Code,
    CommandResult,
    Request,
    SetAccess,
    encode_command,
    encode_result,
)
from shardkv.access.table import UserIndex, encode_table
from shardkv.access.tokens import Credential
from shardkv.node.auth.audit import AGGREGATION_SECONDS, KINDS_MAX, AuditEvent, AuditLog
from shardkv.node.auth.audited_calls import AuditedCalls
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from shardkv.process import logs
from shardkv.process.log_writer import WAITING_BYTES_MAX
from tests.support.http import JSON, World, silent, with_world
from tests.support.processes import SOON, wait_for
from tests.support.users import OPS, PASSWORD, TABLE, WRITER, basic, bearer, secret, user
from tests.support.wire import CLUSTER, echo

WEB = AuditEvent("web", "10.0.0.7", "http", "PUT /kv/{key}")


class Lines(list[dict[str, Any]]):
    """An audit log and the lines that it has written."""

    def __init__(self) -> None:
        super().__init__()
        self.audit = AuditLog(lambda line: self.append(json.loads(line)))

    def of(self, *fields: str) -> list[tuple[Any, ...]]:
        return [tuple(line[field] for field in fields) for line in self]


def test_repeated_denials_are_aggregated_per_minute() -> None:
    async def main() -> None:
        lines = Lines()
        for number in range(500):
            lines.audit.record_rejection(WEB, f"key {number}")
        lines.audit.record_rejection(WEB._replace(address="10.0.0.8"), "another")
        assert lines.of("outcome", "count") == [("key 0", 1), ("another", 1)]

        await asyncio.sleep(AGGREGATION_SECONDS + 1)
        lines.audit.record_rejection(WEB, "late")
        assert lines.of("outcome", "count")[2:] == [("key 499", 499)]

        lines.audit.close()
        assert lines.of("outcome", "count")[3:] == [("late", 1)]
        assert lines.audit.refusals == {"http": 502}

    run(main())


def test_denial_flood_is_aggregated_without_hiding_changes() -> None:
    async def main() -> None:
        lines = Lines()
        for number in range(3 * KINDS_MAX):
            lines.audit.record_rejection(WEB._replace(address=str(number)), "no")
        lines.audit.done("change", WEB._replace(what="leave 2\n{}"), "ok")
        lines.audit.close()

        assert len(lines) == KINDS_MAX + 3
        assert lines.of("what", "count")[-2:] == [("leave 2\\n{}", 1), ("*", 2 * KINDS_MAX - 1)]

    run(main())


def test_blocked_audit_file_does_not_block_callers(tmp_path: Path) -> None:
    """The file is a pipe that nobody reads."""
    os.mkfifo(file := tmp_path / "audit.log")
    reading = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    writer = logs.audit_writer(file, bytes_max=2**30, files=1)

    def lines() -> None:
        for _ in range(8):
            writer.put(bytes(WAITING_BYTES_MAX // 4))

    # If `put` blocks, closing the pipe makes it raise. The future keeps that error in this test.
    with ThreadPoolExecutor(1) as endpoint:
        putting = endpoint.submit(lines)
        try:
            wait_for(putting.done, "all lines are queued or dropped", 5)
            putting.result()
            assert writer.lost == 4
            # A writer that opened the pipe after its reader had closed it would block forever.
            assert select.select([reading], [], [], SOON)[0]
        finally:
            os.close(reading)
            writer.close(SOON)


def test_lost_lines_are_counted_once_file_is_writable(tmp_path: Path) -> None:
    file = tmp_path / "not yet" / "audit.log"
    writer = logs.audit_writer(file, bytes_max=2**30, files=1)
    audit = AuditLog(writer.put)
    audit.done("change", WEB, "ok")
    wait_for(lambda: writer.lost, "a lost line")

    file.parent.mkdir()
    audit.done("backup", WEB, "ok")
    writer.close(SOON)

    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [(line["event"], line["count"]) for line in lines] == [("lost", 1), ("backup", 1)]


def test_http_audits_logins_denials_and_admin_actions_only(tmp_path: Path) -> None:
    lines = Lines()

    async def scenario(world: World) -> None:
        world.fronts[0].logins.authenticator.audit = lines.audit
        for key in ("web/a", "web/b", "billing/7"):
            await world.http.put(f"/kv/{key}", "1", **bearer(WRITER))
        await world.http.get("/status")
        await world.http.get("/status", **basic("ops", "short"))
        await world.http.get("/status", **basic(PASSWORD, "ops"))
        headers = JSON | bearer(OPS) | {"shardkv-confirm": "leave"}
        for path in ("/cluster/leave?dry_run=true", "/cluster/leave"):  # Only one is a change.
            await world.http.ask("POST", path, b'{"gids": [2]}', headers)
        lines.audit.close()

    with_world(tmp_path, scenario, table=TABLE)

    assert lines.of("event", "user", "what", "count") == [
        ("login", "writer", "login", 1),
        ("refusal", "writer", "PUT /kv/{key}", 1),
        ("refusal", "anybody", "GET /status", 1),
        ("refusal", "ops", "login", 1),
        ("refusal", "", "login", 1),
        ("login", "ops", "login", 1),
        ("change", "ops", "POST /cluster/leave", 1),
        ("login", "writer", "login", 2),
        ("login", "ops", "login", 1),
    ]
    assert "may not write 'billing/7'" in lines[1]["outcome"]
    assert PASSWORD not in str(lines)


def test_native_protocol_audits_logins_denials_and_user_changes() -> None:
    def peer(shown: Credential) -> PeerInfo:
        return PeerInfo("clerk", "n1:7400", 2, shown.wire_form, (), "ipv6:%5B::1%5D:9")

    async def done(_: bytes) -> bytes:
        return ctrl.encode_reply(
            ctrl.Reply(ctrl.Status.OK, encode_result(CommandResult(Code.OK, (2,))))
        )

    async def elsewhere(_: bytes) -> bytes:
        return ctrl.encode_reply(ctrl.Reply(ctrl.Status.NOT_LEADER))

    async def main() -> None:
        lines, authenticator = Lines(), Authenticator(UserIndex(1, TABLE), silent)
        authenticator.audit = lines.audit
        authorizer = AuditedCalls(
            RpcAuthorizer(authenticator, CLUSTER, b"", None), authenticator, "clients"
        )
        table = TABLE.without_user("other").with_user(user("new", reads=[b"a/"], writes=[b""]))
        table = table.with_user(WRITER._replace(secrets=()))
        change = encode_command(Request(1, 1, 0, SetAccess(1, encode_table(table))))

        with pytest.raises(Refused):
            await authorizer.authenticate(peer(Credential("ops", bytes(32))))
        await authorizer.authenticate(peer(secret("ops")))
        ops, writer = (
            authorizer.policy_for(peer(secret("ops"))),
            authorizer.policy_for(peer(secret("writer"))),
        )
        assert ops is not None and writer is not None
        assert ops.authorize_call("kv", b"", echo) is echo
        with pytest.raises(Refused):
            writer.authorize_call(ctrl.CHANGE, change, done)
        for controller in (elsewhere, done):
            await ops.authorize_call(ctrl.CHANGE, change, controller)(change)
        lines.audit.close()

        expected = (
            "users: change credentials of writer; add new (write all, read 'a/'); remove other"
        )
        assert lines.of("event", "user", "address", "what") == [
            ("refusal", "ops", "::1", "login"),
            ("login", "ops", "::1", "login"),
            ("refusal", "writer", "::1", ctrl.CHANGE),
            ("change", "ops", "::1", expected),
        ]

    run(main())
