"""Tests that the kind of a denial travels as a code, and as the bare text to clients of 0.9.0."""

import pytest

from labrpc.grpc.handshake import PROTOCOL_VERSION
from shardctrler.errors import PermissionDenied as ControllerDenied
from shardkv.access.rules import encode_denial, from_rpc_refusal, parse_denial, to_rpc_refusal
from shardkv.cli.failures import report_for
from shardkv.errors import InvalidCredentials, PermissionDenied, TokenExpired, Unauthenticated

PREVIOUS_PROTOCOL = 2
pytestmark = pytest.mark.parametrize(
    "error",
    [PermissionDenied("no"), Unauthenticated(), InvalidCredentials(), TokenExpired()],
    ids=lambda error: type(error).__name__,
)


def test_a_client_raises_the_error_that_the_node_raised(error: PermissionDenied) -> None:
    of_call = from_rpc_refusal(to_rpc_refusal(error, PROTOCOL_VERSION))
    of_operation = parse_denial(encode_denial(error, PROTOCOL_VERSION))

    assert repr(of_call) == repr(of_operation) == repr(error)


def test_the_kind_does_not_depend_on_the_wording(error: PermissionDenied) -> None:
    reworded = encode_denial(error, PROTOCOL_VERSION).replace(str(error), "other words")

    assert type(parse_denial(reworded)) is type(error)


def test_the_previous_release_gets_the_text_that_it_compares(error: PermissionDenied) -> None:
    assert to_rpc_refusal(error, PREVIOUS_PROTOCOL).message == str(error)


def test_the_command_line_shows_no_code(error: PermissionDenied) -> None:
    denied = ControllerDenied(encode_denial(error, PROTOCOL_VERSION))

    assert str(report_for(denied)) == str(error)
