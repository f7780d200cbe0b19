"""Tests for the conditions that the command line and HTTP take as text."""

import json

import pytest

from shardkv.records.text_conditions import TextCondition, parse_condition

OPERANDS = ["", " a ", "YQ==", "=", "a:=b", "a:", "a__gte", "a__in=b", "<", "!=", '"a"', "a,b"]
"""Values that contain each piece of a condition's own syntax."""


@pytest.mark.parametrize(
    ("name", "path", "operator"),
    [
        ("tier", "tier", "in"),
        ("plan__tier", "plan__tier", "in"),
        ("tier__gte", "tier", "gte"),
        ("plan.tier__startswith", "plan.tier", "startswith"),
        ("tags__contains", "tags", "contains"),
    ],
)
def test_everything_after_the_first_equals_sign_is_the_value(name, path, operator):
    for operand in OPERANDS:
        plain = parse_condition(f"{name}={operand}")
        exact = parse_condition(f"{name}:={json.dumps(operand)}")

        assert plain == TextCondition(path, operator, [operand], is_exact=False)
        assert exact == TextCondition(path, operator, [operand], is_exact=True)


def test_only_a_list_is_split_at_its_commas():
    plain = parse_condition("tier__in=a=1,b:=2,")
    exact = parse_condition(f"tier__in:={json.dumps(OPERANDS)}")

    assert plain.operands == ["a=1", "b:=2", ""]
    assert exact.operands == OPERANDS
