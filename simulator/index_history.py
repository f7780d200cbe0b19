"""Checks what queries and unique writes report, against the states of the map during each call.

- X13: A query in a committed transaction returned what one such state holds, with the transaction's
  own writes. Any other query returns only records that matched in such a state, in order, and
  every record that matched unchanged in all of them.
- X14: A `UniqueViolation` names a record that had the value in such a state, or in the same write,
  and an index that existed during the call.

It compares plain JSON values, and so shares nothing with the product's terms or query plans.
"""

import json
from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from shardkv.errors import UniqueViolation

CACHE_SIZE: Final = 1024
CONTAINS: Final = "tags__contains"
Records = Mapping[bytes, bytes | None]
"""The value of each key."""
Result = list[tuple[bytes, Any]]
"""Keys with their decoded records."""
Defaults = Mapping[str, object]
"""What a model reads for each missing member."""
NO_DEFAULTS: Final[Defaults] = MappingProxyType({})


class Question(NamedTuple):
    """A query for the records with some equal fields or a tag, and optionally a range of ages.

    Attributes:
        defaults: Those of the view's model.
        matches_defaults: Whether a default can satisfy a condition. An index without definitions
            does not know the default for a record that is written after the view's first query.
    """

    prefix: bytes
    equal: Mapping[str, str]
    ages: range | None = None
    reverse: bool = False
    limit: int | None = None
    defaults: Defaults = NO_DEFAULTS
    matches_defaults: bool = True

    def answer(self, records: Records) -> Result:
        found = [
            (key, document)
            for key, document in self._with_equal_fields(records)
            if self.ages is None or document.get("age") in self.ages
        ]
        return self.in_order(found)[: self.limit]

    def cannot_compare(self, records: Records) -> bool:
        """Return whether a Python filter would raise, because it meets an age that is text."""
        ages = [document.get("age") for _, document in self._with_equal_fields(records)]
        return self.ages is not None and any(isinstance(age, str) for age in ages)

    def _with_equal_fields(self, records: Records) -> Result:
        missing = self.defaults if self.matches_defaults else NO_DEFAULTS
        return [
            (key, {**self.defaults, **document})
            for key, value in records.items()
            if key.startswith(self.prefix)
            and (document := document_in(value)) is not None
            and all(_satisfies({**missing, **document}, *each) for each in self.equal.items())
        ]

    def in_order(self, result: Result) -> Result:
        if self.ages is None:
            return sorted(result, key=lambda item: item[0])
        return sorted(result, key=lambda item: (item[1]["age"], item[0]), reverse=self.reverse)


def _satisfies(document: Mapping[str, Any], condition: str, operand: str) -> bool:
    if condition == CONTAINS:
        return operand in document.get("tags", ())
    return document.get(condition) == operand


class Query(NamedTuple):
    """A question and its result, with the earlier writes of its transaction."""

    question: Question
    result: Result
    written: Records


@lru_cache(maxsize=CACHE_SIZE)
def document_in(value: bytes | None) -> dict[str, Any] | None:
    """Return the JSON object in a value, or None."""
    try:
        document = json.loads((value or b"").decode())
    except ValueError:
        return None
    return document if isinstance(document, dict) else None


def find_phantom(queries: Sequence[Query], states: Sequence[Records]) -> str:
    """Describe why no state explains the queries of a transaction, or return ""."""
    for state in states:
        if all(each.question.answer({**state, **each.written}) == each.result for each in queries):
            return ""
    return f"no state during the transaction explains {queries!r:.2000}"


def find_wrong_result(query: Query, states: Sequence[Records]) -> str:
    """Describe what is wrong with an unlimited query outside a transaction, or return ""."""
    question, result, _ = query
    answers = [question.answer(state) for state in states]
    for item in result:
        if not any(item in answer for answer in answers):
            return f"{question} returned {item!r:.200}, which did not match during the call"
    for item in answers[0]:
        if all(item in answer for answer in answers) and result.count(item) != 1:
            return f"{question} returned {item!r:.200} {result.count(item)} times"
    return "" if result == question.in_order(result) else f"{question} is not in order"


def find_false_violation(
    error: UniqueViolation,
    written: Records,
    states: Sequence[Records],
    appended: bytes = b"",
    defaults: Defaults = NO_DEFAULTS,
) -> str:
    """Describe why an error is not justified, or return "".

    Args:
        written: The writes of the call. If there are none, it tried to create an index.
        appended: What the call appended to the error's key instead.
        defaults: Those of the index.
    """

    def value_of(records: Records, key: bytes) -> list[object]:
        document = document_in(records.get(key))
        members = {} if document is None else {**defaults, **document}
        return [members.get(field) for field in error.fields]

    for state in states:
        records = {**state, **written}
        if appended:
            records[error.key] = (state.get(error.key) or b"") + appended
        value = value_of(records, error.key)
        is_shared = value == value_of(records, error.holder)
        if is_shared and None not in value and error.key != error.holder:
            return ""
    return f"no state during the call justifies the error: {error}"
