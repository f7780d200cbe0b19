"""Scorecard rows for users and permissions. Each mutation edits one source line."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

ENDPOINTS = "tests/shardkv/node/auth/test_permissions_on_all_endpoints.py::"
PREFIXES = "tests/shardkv/group/server/test_authorization.py::"
HTTP = "tests/shardkv/http/test_users.py::"
MODEL = ENDPOINTS + "test_limited_user_matches_model_on_every_endpoint[0]"
FILES = PREFIXES + "test_knowing_a_file_id_does_not_allow_modifying_the_file"
TWO_USERS = PREFIXES + "test_user_cannot_resolve_another_users_transaction"
AUTHORIZATION = "shardkv.group.server.authorization"
OPERATIONS = "shardkv.access.operations"
STORE = "shardkv.frontend.authorized_store"
MATRIX = (
    "tests/shardkv/node/auth/test_permission_matrix.py::"
    "test_no_request_reaches_beyond_the_users_prefixes"
)

_ROWS: tuple[tuple[str, str, Edit, str], ...] = (
    (
        "P01", "a method without a rule is open to all users",
        Edit("shardkv.node.auth.rpc_authorizer",
             "rule = METHODS.get(ALIASES.get(method, method))",
             "rule = METHODS.get(ALIASES.get(method, method), AccessRule.USER)"),
        ENDPOINTS + "test_every_rpc_enforces_its_permission",
    ),
    (
        "P02", "the server's handshake reply includes its credential",
        Edit("labrpc.grpc.handshake", "target=target,",
             "target=target, credential=self.credential(target),"),
        "tests/labrpc/test_grpc_authorization.py::test_only_the_dialing_side_sends_a_credential",
    ),
    (
        "P03", "only the first part of a `Commit` is authorized",
        Edit(OPERATIONS, "in command.parts:", "in command.parts[:1]:"),
        MODEL,
    ),
    (
        "P04", "a key that is a prefix of a granted prefix is allowed",
        Edit("shardkv.access.permissions", "if key.startswith(prefixes):",
             "if any(key.startswith(one) or one.startswith(key) for one in prefixes):"),
        MODEL,
    ),
    (
        "P05", "a key is read before authorization, revealing its absence",
        Edit(AUTHORIZATION, "        if not rejected and not unchecked:",
             "        for at in [*rejected] if len(frame.operations) == 1 else ():\n"
             "            if not isinstance(frame.operations[at], Proposal):\n"
             "                (row,) = (await self._service.run(frame)).results or (0,)\n"
             "                rejected = rejected if getattr(row, 'version', 1) else {}\n"
             "        if not rejected and not unchecked:"),
        MODEL,
    ),
    (
        "P06", "a waiting change feed request is not reauthorized",
        Edit(AUTHORIZATION, "if method != HINT or",
             "if method not in (HINT, CHANGE_FEED) or method != CHANGE_FEED and"),
        PREFIXES + "test_waiting_requests_are_reauthorized_before_the_reply",
    ),
    (
        "P07", "HTTP streams keep revoked permissions",
        Edit("shardkv.http.app", "async with principal.while_authorized():", "if True:"),
        HTTP + "test_removing_a_user_ends_its_requests_within_a_second",
    ),
    (
        "P08", "read permission on a file allows setting a TTL on its chunks",
        Edit(OPERATIONS, "permissions.reads if ttl is None else",
             "permissions.reads if ttl != 0 else"),
        FILES,
    ),
    (
        "P09", "a stored hash is accepted as a token",
        Edit("shardkv.access.tokens", "return hmac.compare_digest(digest, digest_of(secret))",
             "return digest in (secret, digest_of(secret))"),
        "tests/shardkv/node/auth/test_rpc_authorizer.py::test_missing_or_wrong_credentials_are_rejected",
    ),
    (
        "P10", "a corrupt user file disables authentication",
        Edit("shardkv.datadir.access_file", "return None\n    return access",
             "return NO_ACCESS\n    return access"),
        "tests/shardkv/node/auth/test_access_feed.py::test_node_without_user_table_rejects_all_logins",
    ),
    (
        "P11", "an unknown token is rejected without querying the controller",
        Edit("shardkv.node.auth.authenticator", "knows it\n            await self._refresh()\n",
            "knows it\n"),
        "tests/shardkv/node/auth/test_access_feed.py::"
        "test_unknown_login_triggers_rate_limited_table_refresh",
    ),
    (
        "P12", "a `Finish` is accepted for another user's transaction",
        Edit(AUTHORIZATION, "        yield (command.id.home, command.id.session), _EXPIRED\n",
             "        pass\n"),
        TWO_USERS,
    ),
    (
        "P21", "a `Prepare` may name another user's session as its home",
        Edit(AUTHORIZATION, "if isinstance(command, Prepare):", "if False:"),
        TWO_USERS,
    ),
    (
        "P22", "any user may use a session that has no owner",
        Edit(AUTHORIZATION, "if owners[session] != user:", 'if owners[session] not in (user, ""):'),
        PREFIXES + "test_session_ownership_survives_elections_and_migration",
    ),
    (
        "P23", "a user may overwrite the record of another user's file",
        Edit(AUTHORIZATION, 'if not may_write_file(caller.permissions, row.value or b""):',
             "if False:"),
        FILES,
    ),
    (
        "P24", "a request is not reauthorized after its body arrives late",
        Edit("shardkv.http.requests", "        await self._reauthorize()\n", ""),
        HTTP + "test_in_flight_request_fails_if_its_permission_is_revoked",
    ),
    (
        "P25", "any user that knows a chunk's ID may read it",
        Edit(AUTHORIZATION, "elif not caller.permissions.may_read(file):", "elif False:"),
        PREFIXES + "test_download_fails_when_read_permission_is_revoked",
    ),
    (
        "P30", "a user who may read all keys may delete them",
        Edit("shardkv.access.permissions", "return ALL in self.writes", "return ALL in self.reads"),
        MATRIX + "[native-reads-all]",
    ),
    (
        "P31", "a range delete over HTTP needs only read permission",
        Edit(STORE, "self.require(DELETE_PREFIX, key_range", "self.require(LIST, key_range"),
        MATRIX + "[http-several]",
    ),
    (
        "P32", "a range delete over typed gRPC is authorized by its first key",
        Edit(STORE, "key_range(start, end, all_keys).prefix,", "start,"),
        MATRIX + "[grpc-several]",
    ),
    (
        "P33", "a `DeleteRange` is authorized by its start instead of its prefix",
        Edit(OPERATIONS, "DELETE_PREFIX, command.prefix)",
             "DELETE_PREFIX, command.start or command.prefix)"),
        MATRIX + "[native-several]",
    ),
    (
        "P34", "a delete in a transaction needs only read permission",
        Edit(OPERATIONS, "WRITE, write.key)",
             "READ if getattr(write, 'op', None) is Op.DELETE else WRITE, write.key)"),
        MATRIX + "[native-several]",
    ),
    (
        "P35", "a hinted delete needs only read permission",
        Edit(AUTHORIZATION, "needs.READ if decoded.op in _READS",
             "needs.READ if decoded.value is None"),
        MATRIX + "[native-several]",
    ),
    (
        "P36", "only the first key of `delete_many` is authorized",
        Edit(STORE, "_authorize_all(WRITE, key_list)", "_authorize_all(WRITE, key_list[:1])"),
        MATRIX + "[http-several]",
    ),
    (
        "P37", "the keys of a user who may read all keys are not authorized",
        Edit("shardkv.node.auth.rpc_authorizer", "ALL in user.writes",
             "ALL in user.permissions.reads"),
        MATRIX + "[native-reads-all]",
    ),
    (
        "P38", "a node without a second secret accepts the empty secret",
        Edit("shardkv.node.auth.rpc_authorizer", "accepted) if each]", "accepted)]"),
        "tests/shardkv/node/auth/test_rpc_authorizer.py",
    ),
    (
        "P39", "a query over HTTP needs no permission",
        Edit(STORE, "store.require(LIST, prefix)\n        return store._unrestricted",
             "return store._unrestricted"),
        MATRIX + "[http-several]",
    ),
)  # fmt: skip


def rows() -> list[Row]:
    return [Row(id_, what, edit, ("test",), tests(test)) for id_, what, edit, test in _ROWS]
