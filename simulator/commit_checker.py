"""Transaction invariants that are checked when a group applies a commit.

The *map* is the reference model: the state of every key if each transaction took effect atomically
when first applied. The expected results are computed from the map, by code that shares nothing with
the state machine.

- X1: When a transaction commits, all of its checks hold in the map and its writes produce the
  stored state. When it is rejected, some check does not hold and no key changes.
- X2: Before each transaction, the stored state of its keys matches the map.
- X3: All responses to one transaction agree (checked together with C5).
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from shardkv.common.types import Answer, Code
from shardkv.group.statemachine import execution
from shardkv.protocol.commands import Addition, BatchWrite, Check, CheckKind, Op, Removal
from shardkv.protocol.files import is_head
from shardkv.protocol.redis_segments import MARK, starts_like_an_effect

State = tuple[bytes | None, int]
"""A key's value and version, or (None, 0) if the key is absent."""
Write = BatchWrite | Addition
INT64_MAX: Final = 2**63 - 1
REJECTIONS: Final = (
    Code.CHECK_FAILED, Code.VERSION_MISMATCH, Code.VALUE_TOO_LONG, Code.NOT_A_NUMBER
)  # fmt: skip


def find_violation(
    checks: Iterable[Check],
    writes: Sequence[Write],
    answer: Answer,
    before: Mapping[bytes, State],
    after: Mapping[bytes, State],
) -> str:
    """Describe what is wrong with a transaction's first application, or return "" if nothing is.

    `checks` are those of single keys. `range_model.py` evaluates the others.
    """
    code, values = expected_result(checks, writes, before)
    if answer.code is not Code.OK:
        if before != after:
            return "the transaction was rejected but modified a key"
        if answer.code in REJECTIONS and answer.code is not code:
            return f"the transaction was rejected, but the expected result is {code.name}"
        return ""
    if code is not Code.OK:
        return f"the transaction committed, but the expected result is {code.name}"
    found = {key: value for key, (value, _) in after.items()}
    if found != values:
        return f"the transaction left {found}, expected {values}"
    at, exists = 0, {key: value is not None for key, (value, _) in before.items()}
    for write in writes:
        if isinstance(write, Removal) and answer.details[at + 1] != exists[write.key]:
            return f"the removal of {write.key!r} is wrong about whether the key existed"
        exists[write.key] = isinstance(write, Addition) or write.op is not Op.DELETE
        at += detail_count(write)
    for key, (value, version) in after.items():
        if value is not None and value != before[key][0] and version <= before[key][1]:
            return f"the value of {key!r} changed, but its version did not increase"
    return ""


def detail_count(write: Write) -> int:
    """Return the number of details that a write contributes to its transaction's result."""
    return 3 if isinstance(write, Addition) else 2 if isinstance(write, Removal) else 1


def expected_result(
    checks: Iterable[Check], writes: Iterable[Write], before: Mapping[bytes, State]
) -> tuple[Code, dict[bytes, bytes | None]]:
    """Return the expected result code and the resulting values."""
    values = {key: value for key, (value, _) in before.items()}
    touched: set[bytes] = set()
    if not all(check_holds(check, before[check.key]) for check in checks):
        return Code.CHECK_FAILED, values
    for write in writes:
        # Only the state machine knows the version of a key that this transaction already wrote.
        named = None if write.key in touched else write.if_version
        if named not in (None, before[write.key][1]):
            return Code.VERSION_MISMATCH, values
        touched.add(write.key)
        old = values[write.key]
        if isinstance(write, Addition):
            total = int(old or b"0") + write.number if _is_number(old) else INT64_MAX + 1
            if abs(total) > INT64_MAX:
                return Code.NOT_A_NUMBER, values
            values[write.key] = b"%d" % total
        else:
            values[write.key] = _value_after(write, old)
            is_too_long = old is not None and len(values[write.key] or b"") > _value_limit()
            if write.op is Op.APPEND and (is_too_long or _would_damage(write, old)):
                return Code.VALUE_TOO_LONG, values
    return Code.OK, values


def _would_damage(append: BatchWrite, old: bytes | None) -> bool:
    """Return whether the key holds a file, or a Redis collection that the writer does not know."""
    is_gateways = append.if_version is not None and starts_like_an_effect(append.value)
    is_foreign = bool(append.value) and not is_gateways
    return is_head(old) or (is_foreign and old is not None and old.startswith(MARK))


def _value_limit() -> int:
    """Return the size to which an append may extend a value, which some runs lower (`knobs.py`)."""
    longest: int = vars(execution)["VALUE_BYTES_MAX"]
    return longest


def _value_after(write: BatchWrite, old: bytes | None) -> bytes | None:
    if write.op is Op.DELETE:
        return None
    return (old or b"") + write.value if write.op is Op.APPEND else write.value


def check_holds(check: Check, state: State) -> bool:
    value, version = state
    if check.kind is CheckKind.VALUE:
        return value == check.operand
    if check.kind is CheckKind.VERSION:
        return version == check.operand if check.operand is not None else version > 0
    assert isinstance(check.operand, int)
    return _is_number(value) and int(value or b"0") >= check.operand


def _is_number(value: bytes | None) -> bool:
    return value is None or value.removeprefix(b"-").isdigit()
