"""Tests that every error keeps the name, HTTP response and gRPC status that clients rely on."""

import importlib
import re
from typing import Any

import pytest

from labrpc.errors import RpcError
from labrpc.grpc.server.kv import _to_status
from shardctrler.errors import ShardCtrlerError
from shardkv import errors
from shardkv.grpc_api.service import rpc_error
from shardkv.http.problems import problem_of
from tests.support.processes import ROOT

RECORDED = """
bad-request 400 INVALID_ARGUMENT Refused
    _WrongName
    BadCommand BatchCount ConfigError EncodeError InvalidArgument KeyEmpty
    MalformedFile NoIndex NotIndexable TransactionCount TtlOutOfRange UniqueCheckNeeded
    UnknownFormat
    VersionOutOfRange
    UnusedFields

batch-too-long 413 INVALID_ARGUMENT Refused
| HTTP ...; use PUT /files/KEY for data of any size
    BatchTooLong

change-refused 409
    controller.AccessChanged controller.ChangeRefused controller.DirectoryChanged

check-failed 412 FAILED_PRECONDITION Refused
| check 3
    CheckFailed

configuration-changed 409
    controller.ConfigChanged

disk-full 507 RESOURCE_EXHAUSTED Refused
    DiskFull

file-damaged 500 FAILED_PRECONDITION Refused
    FileDamaged

idempotency-key-reused 409 FAILED_PRECONDITION Refused
    IdempotencyKeyReused

is-a-file 409 FAILED_PRECONDITION Refused
    IsAFile

is-a-redis-collection 409 FAILED_PRECONDITION Refused
    IsARedisCollection

key-not-found 404 NOT_FOUND Refused
    NoSuchFile

key-too-long 414 INVALID_ARGUMENT Refused
    KeyTooLong

login-required 401 UNAUTHENTICATED Refused
| www-authenticate: Bearer realm="shardkv"
    Unauthenticated

not-a-file 409 FAILED_PRECONDITION Refused
    NotAFile NotAStoredFile

not-a-number 409 FAILED_PRECONDITION Refused
    NotANumber

not-allowed 403 PERMISSION_DENIED Refused
| www-authenticate: Bearer realm="shardkv", error="insufficient_scope"
    PermissionDenied

not-enough-replicas 504 DEADLINE_EXCEEDED Unknown
| gRPC outcome unknown: ...
    NotEnoughReplicas

not-one-shard 400 FAILED_PRECONDITION Refused
    NotOneShard

outcome-unknown 504
| HTTP ...; check whether it was applied before retrying
    controller.OutcomeUnknown

outcome-unknown 504 DEADLINE_EXCEEDED Unknown
| HTTP ...; check whether it was applied before retrying
| gRPC outcome unknown: ...
    OutcomeUnknown

overloaded 429 RESOURCE_EXHAUSTED Refused
| retry-after: 7
    Overloaded RequestShed

overloaded 429 UNAVAILABLE Refused
| retry-after: 1
    WindowFull

request-id-reused 409 FAILED_PRECONDITION Refused
    SequenceReused

token-expired 401 UNAUTHENTICATED Refused
| www-authenticate: Bearer realm="shardkv", error="invalid_token"
    TokenExpired

too-many-idempotency-keys 429 RESOURCE_EXHAUSTED Refused
| retry-after: 60
    TooManyIdempotencyKeys

too-many-logins 429 RESOURCE_EXHAUSTED Refused
| retry-after: 7
    TooManyLogins

transaction-too-long 413 INVALID_ARGUMENT Refused
| HTTP ...; use PUT /files/KEY for data of any size
    TransactionTooLong

unavailable 503
| retry-after: 1
    controller.NoSuchConfig controller.PermissionDenied controller.Rejected
    controller.SessionRefused controller.ShardCtrlerError controller.Unavailable

unavailable 503 FAILED_PRECONDITION Refused
| retry-after: 1
    Archived
    BackupDamaged BackupFailed ChangeAborted ClusterMismatch Conflict DataUnusable DecodeError
    DeliveryCanceled FileError FileNotWritten FileReplaced GroupExistsElsewhere HistoryDiverged
    InconsistentShard InsufficientSpace LinkBroken LockLost LockTimeout MembersRefused NoSuchPoint
    NodeCordoned OutcomeExpired RecoveryRefused RescueFailed SequenceStale SessionError
    ShardKVError StepRefused StoreInUse Superseded TooFewReplicas UnknownBackupFormat UnknownNode
    MigrationError Replan Rerun SessionExpired

unavailable 503 UNAVAILABLE Refused
| retry-after: 1
    ShardNotReady TooStale WrongGroup

unavailable 503 UNAVAILABLE Unreachable
| retry-after: 1
    Closed ContentionTimeout Forked IncompatibleCluster Unavailable Unfinished

unique-violation 409 ALREADY_EXISTS Refused
    UniqueViolation

value-too-long 413 INVALID_ARGUMENT Refused
| HTTP ...; use PUT /files/KEY for data of any size
| gRPC ...; for larger values use PutFile, or PUT /files/KEY over HTTP
    ValueTooLong

version-mismatch 412 FAILED_PRECONDITION Refused
    FileExists SiblingsChanged VersionMismatch

wrong-login 401 UNAUTHENTICATED Refused
| www-authenticate: Bearer realm="shardkv", error="invalid_token"
    InvalidCredentials
"""
"""The answers to each group of errors: name, HTTP status, gRPC code, headers and added text."""


def error_classes() -> dict[str, type[Exception]]:
    """Return every error class of the store and the controller."""
    found: list[type[Exception]] = [errors.ShardKVError, ShardCtrlerError]
    sources = {path: path.read_text() for path in (ROOT / "shardkv").rglob("*.py")}
    bases = {path: re.findall(r"(?m)^class \w+\((\w+)", text) for path, text in sources.items()}
    for kind in found:
        for path in (path for path, names in bases.items() if kind.__name__ in names):
            importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        found += [
            one for one in kind.__subclasses__() if re.match(r"shard(kv|ctrler)\.", one.__module__)
        ]
    return {
        "controller." * issubclass(kind, ShardCtrlerError) + kind.__name__: kind for kind in found
    }


def instance(kind: type[Exception], **attributes: object) -> Any:
    """Return an error with a fixed message, whatever its constructor needs."""
    error = kind.__new__(kind)
    error.args = ("text",)
    vars(error).update(retry_seconds=7, check=3, **attributes)
    return error


def answers(error: Any) -> str:
    """Describe the HTTP response and, for an error of the store, the gRPC status."""
    problem = problem_of(error)
    parts = [problem.name, str(problem.status)]
    details = [b": ".join(header).decode() for header in problem.headers]
    if problem.check is not None:
        details.append(f"check {problem.check}")
    if problem.detail != str(error):
        details.append("HTTP " + problem.detail.replace(str(error), "..."))
    if isinstance(error, errors.ShardKVError):
        with pytest.raises(RpcError) as caught:
            raise rpc_error(error)
        code, text = _to_status(caught.value)
        assert caught.value.error_type == problem.name
        parts += [code.name, type(caught.value).__name__]
        if text != str(error):
            details.append("gRPC " + text.replace(str(error), "..."))
    return "\n| ".join([" ".join(parts), *details])


def test_every_error_class_gets_its_recorded_answers() -> None:
    groups = [group.partition("\n    ") for group in RECORDED.strip().split("\n\n")]
    expected = {name: answer for answer, _, names in groups for name in names.split()}

    found = {name: answers(instance(kind)) for name, kind in error_classes().items()}

    assert found == expected


def test_a_long_key_in_a_batch_is_not_reported_as_a_long_url() -> None:
    error = instance(errors.KeyTooLong, operation=2)

    assert answers(error) == "bad-request 400 INVALID_ARGUMENT Refused"
    assert problem_of(error).operation == 2
