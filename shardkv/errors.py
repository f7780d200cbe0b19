"""What can go wrong with a request to the store. Callers branch on policy, not on names.

ShardKVError
├── InvalidArgument        the request breaks a limit; it was never sent, or refused at the door
│   ├── KeyEmpty
│   ├── KeyTooLong
│   ├── ValueTooLong       also when an append would make it so: the old value is kept
│   ├── VersionOutOfRange
│   ├── TtlOutOfRange
│   ├── BatchCount         a batch of no operations, or of too many
│   ├── BatchTooLong       the keys and values of a batch are too long together
│   ├── NotOneShard        the keys of a batch or transaction lie with several groups
│   ├── TransactionCount   a transaction of nothing, or of too many checks and writes
│   ├── TransactionTooLong the keys and values of a transaction are too long together
│   └── BadCommand         bytes that are no command of this version
├── VersionMismatch        `if_version` was not the key's version: nothing was written
├── CheckFailed            a check of a transaction is not true: nothing was written
├── LockLost               the lock is not held any more: nothing was written
├── LockTimeout            somebody else held the lock for all that time
├── NotANumber             there is no number to add to: nothing was written
├── RequestNameReused      the client gave the name of another request to this one: not done
├── WrongGroup             another group serves the shard: refresh the configuration, ask again
├── ShardNotReady          the shard is on its way to this group: ask again, here or at its source
├── Overloaded             no room: ask again after `retry_seconds`
├── NamesFull              the shard remembers no more request names: not done; come again later
├── DiskFull               the disks of the shard's group are below their watermark, the leader's or
│                          most voters': nothing was written; free some space, or add a node
├── Unavailable            nobody could take the request in time: it certainly was not done
│   ├── IncompatibleCluster  another cluster runs at these addresses now: connect again
│   └── Unfinished         the nodes answer, and what an operator waits for is not so yet
├── TooStale               no replica's state is known to be as new as a stale read asks for
├── OutcomeUnknown         it was sent, and whether it was done cannot be known
├── SessionError           the shard will not take this request of this session
│   ├── SessionExpired     the shard forgot the session: whether an unanswered request was done
│   │                      cannot be known; a new session is needed for new ones
│   ├── SequenceStale      acknowledged before: its answer is gone
│   ├── SequenceReused     the sequence belonged to a different command
│   └── WindowFull         too many requests of one session in flight: wait for answers
├── NotAllowed             the user has no right to this: nothing was done, now or by an earlier try
│   └── NotLoggedIn        the cluster asks who one is
│       └── WrongLogin     nobody has the name and secret that were shown
├── StepRefused            a step of a configuration or copy that is not due (never a client's)
├── Closed                 the clerk or store was closed before: nothing was sent
│   └── Forked             it belongs to the process that this one was forked from
├── StoreInUse             another process, or this one, has the embedded store's directory open
└── DataUnusable           what is in the embedded store's directory is no store, or is damaged

`retriable`: the same request may be sent again as it is, and may then succeed. Nothing was done, or
the session keeps it from being done twice. `config_is_stale`: learn the newer configuration first.
`operation`: which operation of a batch the error is about, from 0. Nothing of the batch was done.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.limits import (
    BATCH_BYTES_MAX,
    BATCH_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    RETRY_SECONDS,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.types import LOCKED, Answer, Code, Version


class ShardKVError(Exception):
    """Base of everything that the store raises on purpose."""

    retriable = False
    config_is_stale = False
    operation: int | None = None

    def __str__(self) -> str:
        text = super().__str__()
        return (
            text if self.operation is None else f"operation {self.operation} of the batch: {text}"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        """Let another process unpickle the error as it is. By default an exception is made anew
        from its text: these would then say something else, or fail to be made, which ends a
        pool of processes."""
        return _as_it_is, (type(self), self.args), self.__dict__


def _as_it_is(kind: type[ShardKVError], args: tuple[Any, ...]) -> ShardKVError:
    return kind.__new__(kind, *args)


class InvalidArgument(ShardKVError):
    """The request breaks a limit, which the message names; nothing was done."""


class KeyEmpty(InvalidArgument):
    """A key has at least one byte."""

    def __init__(self) -> None:
        super().__init__(f"key must be {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes, not 0")


class KeyTooLong(InvalidArgument):
    """The key is longer than a key may be."""

    def __init__(self, length: int) -> None:
        super().__init__(f"key must be {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes, not {length}")
        self.length = length


class ValueTooLong(InvalidArgument):
    """The value is, or an append would make it, longer than a value may be."""

    def __init__(self, length: int) -> None:
        super().__init__(
            "cannot append to a file; rewrite it with kv.files.open()"
            if length == INTEGER_MAX
            else f"value must be at most {VALUE_BYTES_MAX} bytes, not {length}; store larger data "
            "as a file with kv.files, `shardkv files` or the HTTP /files/ endpoint"
        )
        self.length = length


class VersionOutOfRange(InvalidArgument):
    """`if_version` is no version that a key can have."""

    def __init__(self, version: int) -> None:
        super().__init__(f"if_version must be 0 (absent) to {INTEGER_MAX}, not {version}")
        self.version = version


class TtlOutOfRange(InvalidArgument):
    """No key may live for so short a time, or so long."""

    def __init__(self, seconds: float) -> None:
        super().__init__(
            f"ttl must be {TTL_SECONDS_MIN:g} to {TTL_SECONDS_MAX:.0f} seconds, not {seconds:g}"
        )
        self.seconds = seconds


class BatchCount(InvalidArgument):
    """A batch has at least one operation, and no more than fit into one answer."""

    def __init__(self, count: int) -> None:
        super().__init__(f"a batch must have 1 to {BATCH_OPERATIONS_MAX} operations, not {count}")
        self.count = count


class BatchTooLong(InvalidArgument):
    """The keys and values of a batch are longer together than a batch may be."""

    def __init__(self, length: int) -> None:
        super().__init__(
            f"the keys and values of a batch must total at most {BATCH_BYTES_MAX} bytes, not "
            f"{length}"
        )
        self.length = length


ONE_SHARD_RULE: Final = "a batch with an idempotency key must stay within one shard"


class NotOneShard(InvalidArgument):
    """What is done together is done by one group, and these keys lie with several; or it has a name
    (`once`), and then it is done by one shard. `operation` is the first whose key lies in another
    shard than that of the first one, or with another group; None for a check."""

    def __init__(
        self,
        operation: int | None,
        shard: ShardId,
        first: ShardId,
        why: str = "a batch with a name is of one shard",  # The frozen interface fixes this text.
    ) -> None:
        super().__init__(
            f"the key is in shard {shard}, but the key of operation 0 is in shard {first}; "
            f"{why}. Use a common {{tag}} to put keys in one shard, as in {{user:7}}name and "
            "{user:7}mail"
        )
        self.operation, self.shard, self.first = operation, shard, first


class TransactionCount(InvalidArgument):
    """A transaction does something, and no more than fits into one answer."""

    def __init__(self, count: int) -> None:
        super().__init__(
            f"a transaction must have 1 to {TRANSACTION_OPERATIONS_MAX} checks and writes, "
            f"not {count}"
        )
        self.count = count


class TransactionTooLong(InvalidArgument):
    """The keys and values of a transaction are longer together than they may be."""

    def __init__(self, length: int) -> None:
        super().__init__(
            f"the keys and values of a transaction must total at most {TRANSACTION_BYTES_MAX} "
            f"bytes, not {length}"
        )
        self.length = length


class BadCommand(InvalidArgument):
    """Bytes that do not decode to a command of this version; the message says where."""


class VersionMismatch(ShardKVError):
    """The key has another version than `if_version`; nothing was written. 0 means absent."""

    def __init__(self, version: Version) -> None:
        super().__init__(
            f"the key is at version {version}" if version else "the key is absent (version 0)"
        )
        self.version = version


class CheckFailed(ShardKVError):
    """A check of the transaction is not true; nothing was written. `check` says which, from 0, and
    `version` is that of its key; 0 means absent."""

    def __init__(self, check: int, version: Version) -> None:
        state = f"at version {version}" if version else "absent (version 0)"
        super().__init__(f"check {check} of the transaction failed: its key is {state}")
        self.check, self.version = check, version


class LockLost(ShardKVError):
    """The lock has ended, or somebody took it away. What was to be written through it was not; what
    was written before is there, and whoever holds the lock now sees it."""

    def __init__(self) -> None:
        super().__init__("the lock is no longer held")


class LockTimeout(ShardKVError):
    """Somebody else had the lock for as long as one wanted to wait; the text says who.

    `holder` is the key of whoever has it; None: nobody could say.
    """

    def __init__(self, text: str, holder: bytes | None = None) -> None:
        super().__init__(text)
        self.holder = holder


class NotANumber(ShardKVError):
    """There is no whole number to add to, or the sum would not fit into 63 bits and a sign; nothing
    was written. `operation` says which addition of a transaction it was, from 0."""

    def __init__(self) -> None:
        super().__init__(
            "the key's value is not an integer, or the magnitude of the sum would exceed "
            f"{INTEGER_MAX}"
        )


class RequestNameReused(ShardKVError):
    """The name that the client gave this request belonged to another request within the last day.
    Nothing was written."""

    def __init__(self) -> None:
        super().__init__(
            "the idempotency key was already used for a different request in the last 24 hours"
        )


class WrongGroup(ShardKVError):
    """Another group serves the shard: refresh the configuration, then ask again.

    A `config_number` below the one that the client knows means that this group is *behind*.
    """

    retriable = True
    config_is_stale = True

    def __init__(self, shard: ShardId, group: GroupId, config_number: ConfigNumber) -> None:
        super().__init__(f"group {group} does not serve shard {shard} in config {config_number}")
        self.shard, self.group, self.config_number = shard, group, config_number


class ShardNotReady(ShardKVError):
    """The shard is on its way to this group, from `source`: ask again shortly."""

    retriable = True

    def __init__(
        self, shard: ShardId, group: GroupId, config_number: ConfigNumber, source: GroupId
    ) -> None:
        super().__init__(
            f"shard {shard} is still migrating from group {source} to group {group} in config "
            f"{config_number}"
        )
        self.shard, self.group = shard, group
        self.config_number, self.source = config_number, source


class Overloaded(ShardKVError):
    """No room for the request; `what` names the limit. Nothing was done."""

    retriable = True

    def __init__(self, what: str, retry_seconds: float = RETRY_SECONDS) -> None:
        super().__init__(f"{what}; retry in {retry_seconds:g} s")
        self.what, self.retry_seconds = what, retry_seconds


class TooManyLogins(Overloaded):
    """There were so many wrong passwords for a user from one address that none is looked at."""

    known_name = ""
    """As that of `WrongLogin`."""

    def __init__(self, user: str, address: str, retry_seconds: float) -> None:
        super().__init__(f"too many wrong passwords for {user} from {address}", retry_seconds)


class DiskFull(ShardKVError):
    """The node that leads the shard's group has less free on its disk than the watermark
    and no other could take the lead, or most voters' disks have. Nothing was written. Reads
    and deletes go on.

    Args:
        is_embedded: Whether the store is a directory of this process, so that there are no others.
    """

    def __init__(self, shard: ShardId, group: GroupId, *, is_embedded: bool = False) -> None:
        if is_embedded:
            text = (
                "not enough free disk space in the store's directory: nothing was written; "
                "free some space or delete keys"
            )
        else:
            text = (
                f"not enough free disk space on the leader of group {group} or on a majority "
                "of its voters (below free_percent_min): nothing was written; free some "
                "space, delete keys or add a node (`shardkv ctl explain` lists the disks)"
            )
        super().__init__(text)
        self.shard, self.group = shard, group


class Unavailable(ShardKVError):
    """Nobody could take the request in time. It was certainly not done.

    `outage` says which nodes are missing and what to do, as the text does; "" if that is not known,
    or if no node is missing. `silent` says of each address why nobody answers there, if that is so
    at all that were given.
    """

    retriable = True
    outage = ""
    silent: Mapping[str, str] = MappingProxyType({})


def unavailable(outage: str) -> Unavailable:
    """The error that says which nodes are missing."""
    error = Unavailable(f"nothing was done: {outage}")
    error.outage = outage
    return error


def no_node_reachable_error(troubles: Mapping[str, str]) -> Unavailable:
    """The error if no node answers at any of the addresses that were given; with each, why."""
    reasons = "; ".join(f"{address}: {trouble}" for address, trouble in troubles.items())
    error = Unavailable(f"no node is reachable: {reasons}")
    error.silent = dict(troubles)
    return error


class IncompatibleCluster(Unavailable):
    """The nodes have another cluster ID or protocol version than when this client connected.

    A restore from a backup creates a new cluster ID. Retrying with the same client cannot help.
    """

    retriable = False

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"the cluster was replaced, restored or upgraded since this client connected ({reason})"
            "; open a new connection"
        )


class Unfinished(Unavailable):
    """The nodes answer, but what is waited for is not so yet."""


class TooStale(ShardKVError):
    """No replica of the key's group is known to be as new as `max_age` asks for: ask again, or
    with a wider bound. `age` is that of the youngest that answered, in seconds; None if none
    knows its own."""

    retriable = True

    def __init__(self, max_age: float, age: float | None) -> None:
        known = (
            "no replica knows how stale it is"
            if age is None
            else f"the freshest is {age:.1f} s old"
        )
        super().__init__(
            f"no replica is known to be at most {max_age:g} s old: {known}, and no leader is "
            "responding"
        )
        self.max_age, self.age = max_age, age


class OutcomeUnknown(ShardKVError):
    """The request was sent and its answer never came: it may have been done, or may yet be.

    Not retriable: the clerk has repeated it within its session for as long as it was allowed to,
    and a repetition under a new number could be done a second time.
    """


class SessionError(ShardKVError):
    """The shard's session table refuses the request; it was not done by this attempt."""


class SessionExpired(SessionError):
    """The shard forgot the session; an earlier attempt of the request may have been done."""

    def __init__(self) -> None:
        super().__init__("the session has expired; open a new one")


class SequenceStale(SessionError):
    """The client said before that it no longer waits for this request."""

    def __init__(self) -> None:
        super().__init__(
            "the client has already acknowledged this request, so its result was discarded"
        )


class SequenceReused(SessionError):
    """The client gave the number of one request to another."""

    def __init__(self) -> None:
        super().__init__(
            "sequence number reused: the session has recorded a different command under it"
        )


class NamesFull(ShardKVError):
    """The shard remembers as many named requests as it may, each for a day. This one was not done.
    Come again later, or without a name."""

    retriable = True

    def __init__(self, names: int) -> None:
        super().__init__(
            f"the shard has reached its limit of {names} idempotency keys, each retained for "
            "24 hours; retry later or omit the idempotency key"
        )
        self.names = names


class WindowFull(SessionError):
    """Too many requests of one session are unacknowledged: wait, or open another session."""

    retriable = True

    def __init__(self, window: int) -> None:
        super().__init__(f"a session can have at most {window} unacknowledged requests")
        self.window = window


class StepRefused(ShardKVError):
    """A configuration or a step of a copy does not fit the group's state; nothing was changed."""

    def __init__(self, code: Code, facts: tuple[int, ...]) -> None:
        super().__init__(f"step rejected: {code.name} {facts}")
        self.code, self.facts = code, facts


class NotAllowed(ShardKVError):
    """The user may not do this; nothing was done. The text is made of the request alone, so it does
    not tell whether a key exists."""


class NotLoggedIn(NotAllowed):
    """Who shows nothing may not do this here."""

    def __init__(
        self,
        # Wire format: clients compare this text to choose the exception (`access/rules.py`).
        text: str = "this cluster asks who you are: `shardkv login NAME`, or give a token",
    ) -> None:
        super().__init__(text)


class WrongLogin(NotLoggedIn):
    """One text for an unknown name and for a wrong secret."""

    known_name = ""
    """For the node's audit: the name that was shown, if a user has it."""

    def __init__(self) -> None:
        # Wire format: clients compare this text to choose the exception (`access/rules.py`).
        super().__init__("no user has this name and secret")


class Closed(ShardKVError):
    """The clerk, or the store it belongs to, was closed; nothing was sent."""

    def __init__(self, why: str = "the store is closed") -> None:
        super().__init__(why)


class Forked(Closed, RuntimeError):
    """It belongs to the process that this one was forked from; nothing was sent."""


class StoreInUse(ShardKVError):
    """The directory is open already, in another process or in this one; nothing was touched."""

    def __init__(self, path: str) -> None:
        super().__init__(f"{path} is in use: the store is already open in this or another process")
        self.path = path


class DataUnusable(ShardKVError):
    """The directory cannot be opened as a store: the message says what is there, or is damaged, and
    what to do. Nothing was changed."""


OF_A_TRANSACTION: Final = (Code.CHECK_FAILED, Code.NOT_A_NUMBER)
"""Refusals that tell of a key, too."""
OF_AN_OPERATION: Final = (Code.VERSION_MISMATCH, Code.VALUE_TOO_LONG)
"""Refusals that also name the operation if they are of a batch."""


def error_of(answer: Answer, *, shard: ShardId, group: GroupId) -> ShardKVError | None:
    """The error that an answer of `group` about `shard` stands for; None if it is OK.

    `types.Code` says what the facts of each code are.
    """
    code, facts = answer
    if code in OF_AN_OPERATION and len(facts) > 1:
        alone = error_of(Answer(code, facts[:1]), shard=shard, group=group)
        assert alone is not None
        alone.operation = facts[1]
        return alone
    match code:
        case Code.OK:
            return None
        case Code.VERSION_MISMATCH:
            return VersionMismatch(Version(facts[0]))
        case Code.VALUE_TOO_LONG:
            return ValueTooLong(facts[0])
        case Code.CHECK_FAILED:
            return CheckFailed(facts[0], Version(facts[1]))
        case Code.NOT_A_NUMBER:
            refused = NotANumber()
            refused.operation = facts[0]
            return refused
        case Code.NAME_REUSED:
            return RequestNameReused()
        case Code.NAMES_FULL:
            return NamesFull(facts[0])
        case Code.SESSION_EXPIRED:
            return SessionExpired()
        case Code.SEQUENCE_STALE:
            return SequenceStale()
        case Code.SEQUENCE_OVER_WINDOW:
            if answer == LOCKED:
                return Unavailable(f"a transaction has locked the key in shard {shard}")
            return WindowFull(facts[0])
        case Code.TAKEN:
            return Unavailable(f"another transaction has locked a key in shard {shard}")
        case Code.SETTLED:
            return Unavailable(
                "the transaction was aborted before its commit reached the home shard"
            )
        case Code.SUPERSEDED:
            return Unavailable(
                "a later write by the same client superseded this one: nothing was done"
            )
        case Code.GONE:
            return OutcomeUnknown(f"shard {shard} no longer has a record of the transaction")
        case Code.SEQUENCE_REUSED:
            return SequenceReused()
        case Code.SESSIONS_FULL:
            return Overloaded(
                f"shard {shard} has reached its limit of {facts[0]} open sessions; idle "
                "sessions are closed after 2 minutes"
            )
        case Code.WRONG_GROUP:
            return WrongGroup(shard, group, ConfigNumber(facts[0]))
        case Code.NOT_READY:
            return ShardNotReady(shard, group, ConfigNumber(facts[0]), GroupId(facts[1]))
        case Code.ELSEWHERE:
            return WrongGroup(ShardId(facts[0]), group, ConfigNumber(0))
        case Code.TOO_EARLY:
            return Unavailable(f"group {group} does not accept transactions yet")
        case Code.BAD_COMMAND:
            return BadCommand(f"group {group} does not recognize the command")
        case Code.OLD | Code.NOT_NEXT | Code.UNSETTLED | Code.OUT_OF_STEP:
            return StepRefused(code, facts)
