"""What can go wrong with a request to the controller.

`retriable`: the same request may succeed if it is sent again later.

ShardCtrlerError
├── ChangeRefused       the change is against the rules: nothing was changed, and repeating is vain
│   ├── ConfigChanged   the configuration is no longer the expected one: look again, then decide
│   └── AccessChanged   the same of the table of users
├── NoSuchConfig        the history is not that long yet
├── SessionRefused      the controller will not take this request of this session
├── Unavailable         nobody could take the request in time: it certainly was not done
│   └── Rejected        the nodes belong to another cluster, or speak another protocol version
└── OutcomeUnknown      it was sent, and whether it was done cannot be known
"""

from shardctrler.commands import Answer, Code
from shardctrler.types import ConfigNumber


class ShardCtrlerError(Exception):
    """Base of everything that the controller and its client raise on purpose."""

    retriable = False


class ChangeRefused(ShardCtrlerError):
    """The change is against the rules; nothing was changed. `code` says which rule."""

    def __init__(self, code: Code, facts: tuple[int, ...] = ()) -> None:
        super().__init__(_MESSAGES[code].format(*facts))
        self.code, self.facts = code, facts


class NotAllowed(ShardCtrlerError):
    """Whoever asked has no right to this; nothing was changed."""


class ConfigChanged(ChangeRefused):
    """Another change came first; `number` is that of the newest configuration."""

    def __init__(self, number: ConfigNumber) -> None:
        super().__init__(Code.CONFIG_CHANGED, (number,))
        self.number = number


class AccessChanged(ChangeRefused):
    """Somebody else replaced the table of users first; `version` is that of the present one."""

    def __init__(self, version: int) -> None:
        super().__init__(Code.ACCESS_CHANGED, (version,))
        self.version = version


class NoSuchConfig(ShardCtrlerError):
    """The history is not that long yet; `newest` is the number of its last configuration."""

    retriable = True

    def __init__(self, number: ConfigNumber, newest: ConfigNumber) -> None:
        super().__init__(f"there is no configuration {number} yet; the newest is {newest}")
        self.number, self.newest = number, newest


class SessionRefused(ShardCtrlerError):
    """The session is forgotten, or does not take a request of this number. This attempt did
    nothing. `code` says which it is."""

    def __init__(self, code: Code, facts: tuple[int, ...] = ()) -> None:
        super().__init__(_MESSAGES[code].format(*facts))
        self.code, self.facts = code, facts


class Unavailable(ShardCtrlerError):
    """Nobody could take the request in time. It was certainly not done."""

    retriable = True


class Rejected(Unavailable):
    """The nodes keep rejecting this client's handshake. The request was not done."""

    retriable = False


class OutcomeUnknown(ShardCtrlerError):
    """The request was sent and its answer never came: it may have been done, or may yet be.

    Not retriable: the client has repeated it within its session for as long as it was allowed to.
    """


_MESSAGES = {
    Code.CONFIG_CHANGED: "the configuration has changed and is now number {}; review it before "
    "retrying",
    Code.GROUP_ID_OUT_OF_RANGE: "group ID must be at least 1, not {}",
    Code.ALREADY_JOINED: "group {} has already joined",
    Code.UUID_DIFFERS: "group {}: the ID or UUID already belongs to a different group",
    Code.TOO_MANY_GROUPS: "the cluster is limited to {} groups",
    Code.NO_MEMBERS: "group {} has no members",
    Code.UNKNOWN_GROUP: "group {} is not in the configuration",
    Code.LAST_GROUP: "group {} is the last one, so no group could take over its shards",
    Code.SHARD_OUT_OF_RANGE: "shard {} does not exist: shards are 0 to {}",
    Code.NOTHING_ASKED: "the change must list at least one group, without duplicates",
    Code.OLD_MEMBERSHIP: "stale membership update: group {} is already at version {}",
    Code.UUID_CHANGED: "group ID {} now refers to a different group; check its status before "
    "retrying",
    Code.NODE_IS_MEMBER: "the node holds a replica of group {}; replace the node or remove the "
    "replica first",
    Code.HISTORY_DIFFERS: "configuration {} conflicts with the controller's history",
    Code.ACCESS_CHANGED: "the user table has changed and is now at version {}; review it before "
    "retrying",
    Code.BAD_COMMAND: "the command is invalid or not supported by this version",
    Code.SESSION_EXPIRED: "the session has expired; open a new one",
    Code.SEQUENCE_STALE: "the client has already acknowledged this request, so its result was "
    "discarded",
    Code.SEQUENCE_OVER_WINDOW: "a session is limited to {} unacknowledged requests",
    Code.SEQUENCE_REUSED: "the request's sequence number was already used for a different command",
    Code.SESSIONS_FULL: "the controller has reached its limit of {} open sessions",
}


def error_of(answer: Answer) -> ShardCtrlerError | None:
    """The error that an answer stands for; None if it is OK."""
    code, facts = answer
    if code is Code.OK:
        return None
    if code is Code.CONFIG_CHANGED:
        return ConfigChanged(ConfigNumber(facts[0]))
    if code is Code.ACCESS_CHANGED:
        return AccessChanged(facts[0])
    if code >= Code.SESSION_EXPIRED:
        return SessionRefused(code, facts)
    return ChangeRefused(code, facts)
