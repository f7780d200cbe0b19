"""Scorecard rows for users and permissions. Each mutation edits one source line."""

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

DOORS = "tests/shardkv/node/auth/test_permissions_on_all_endpoints.py::"
PREFIXES = "tests/shardkv/server/test_authorization.py::"
HTTP = "tests/shardkv/http/test_users.py::"
TWIN = DOORS + "test_a_limited_user_finds_each_door_as_the_model[0]"
FILES = PREFIXES + "test_who_knows_the_id_of_a_file_can_read_it_and_do_it_no_harm"
TWO_USERS = PREFIXES + "test_nobody_ends_the_transaction_of_another_or_has_a_leader_do_it"
LIMITED = "shardkv.server.authorization"
OPERATIONS = "shardkv.access.operations"

_ROWS: tuple[tuple[str, str, Edit, str], ...] = (
    (
        "P01", "a method without a rule is open to all users",
        Edit("shardkv.node.auth.rpc_authorizer", "rule = METHODS.get(method)",
             "rule = METHODS.get(method, AccessRule.USER)"),
        DOORS + "test_each_method_is_for_those_who_have_its_right",
    ),
    (
        "P02", "the server's handshake reply includes its credential",
        Edit("labrpc.grpc.handshake", "target=target,",
             "target=target, credential=self.credential(target),"),
        "tests/labrpc/test_grpc_authorization.py::test_only_who_dials_shows_a_credential",
    ),
    (
        "P03", "only the first part of a `Commit` is authorized",
        Edit(OPERATIONS, "in command.parts:", "in command.parts[:1]:"),
        TWIN,
    ),
    (
        "P04", "a key that is a prefix of a granted prefix is allowed",
        Edit("shardkv.access.permissions", "if key.startswith(prefixes):",
             "if any(key.startswith(one) or one.startswith(key) for one in prefixes):"),
        TWIN,
    ),
    (
        "P05", "a key is read before authorization, revealing its absence",
        Edit(LIMITED, "        if not said and not open_:",
             "        for at in [*said] if len(frame.operations) == 1 else ():\n"
             "            if not isinstance(frame.operations[at], Proposal):\n"
             "                (row,) = decode_reply(await self._service.kv(body)).results or (0,)\n"
             "                said = said if getattr(row, 'version', 1) else {}\n"
             "        if not said and not open_:"),
        TWIN,
    ),
    (
        "P06", "a waiting change feed request is not reauthorized",
        Edit(LIMITED, "if method not in (KEEP, KEEP_2) or",
             "if method not in (KEEP, KEEP_2, CHANGE_FEED) or method != CHANGE_FEED and"),
        PREFIXES + "test_what_waits_is_judged_again_before_it_is_answered",
    ),
    (
        "P07", "HTTP streams keep revoked permissions",
        Edit("shardkv.http.app", "async with by.waiting():", "if True:"),
        HTTP + "test_who_is_removed_hears_no_more_within_a_second",
    ),
    (
        "P08", "read permission on a file allows setting a TTL on its chunks",
        Edit(OPERATIONS, "reach.reads if ttl is None else", "reach.reads if ttl != 0 else"),
        FILES,
    ),
    (
        "P09", "a stored hash is accepted as a token",
        Edit("shardkv.access.tokens", "return hmac.compare_digest(digest, digest_of(secret))",
             "return digest in (secret, digest_of(secret))"),
        "tests/shardkv/node/auth/test_rpc_authorizer.py::test_whoever_shows_nothing_or_something_wrong_is_sent_away",
    ),
    (
        "P10", "a corrupt user file disables authentication",
        Edit("shardkv.datadir.access_file", "return None\n    return access",
             "return NO_ACCESS\n    return access"),
        "tests/shardkv/node/auth/test_access_feed.py::test_who_has_yet_to_hear_lets_nobody_in",
    ),
    (
        "P11", "an unknown token is rejected without querying the controller",
        Edit("shardkv.node.auth.authenticator", "knows it\n            await self._ask()\n",
            "knows it\n"),
        "tests/shardkv/node/auth/test_access_feed.py::"
        "test_a_user_is_known_before_the_node_has_heard_of_the_change",
    ),
    (
        "P12", "a `Finish` is accepted for another user's transaction",
        Edit(LIMITED, "        yield (command.id.home, command.id.session), _EXPIRED\n",
             "        pass\n"),
        TWO_USERS,
    ),
    (
        "P21", "a `Prepare` may name another user's session as its home",
        Edit(LIMITED, "if isinstance(command, Prepare):", "if False:"),
        TWO_USERS,
    ),
    (
        "P22", "any user may use a session that has no owner",
        Edit(LIMITED, "if owners[session] != user:", 'if owners[session] not in (user, ""):'),
        PREFIXES + "test_a_session_is_its_owners_after_an_election_and_in_another_group",
    ),
    (
        "P23", "a user may overwrite the record of another user's file",
        Edit(LIMITED, 'if not may_write_file(caller.reach, row.value or b""):', "if False:"),
        FILES,
    ),
    (
        "P24", "a request is not reauthorized after its body arrives late",
        Edit("shardkv.http.requests", "        await self._still()\n", ""),
        HTTP + "test_what_was_begun_with_a_right_does_not_end_without_it",
    ),
    (
        "P25", "any user that knows a chunk's ID may read it",
        Edit(LIMITED, "elif not caller.reach.may_read(file):", "elif False:"),
        PREFIXES + "test_a_download_ends_with_the_right_to_its_file",
    ),
)  # fmt: skip


def rows() -> list[Row]:
    return [Row(id_, what, edit, ("test",), tests(test)) for id_, what, edit, test in _ROWS]
