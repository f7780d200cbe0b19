"""Tests that the errors of records name their cause, and nothing that the caller did not do."""

import pydantic
import pytest

from shardkv import EncodeError, UniqueViolation
from shardkv.records.schema import Schema
from tests.support.both_clients import done, on_both_clients


@on_both_clients
async def test_a_unique_violation_starts_with_its_key(kv):
    users = kv.view("user/")
    await done(users.create_index("email", unique=True))
    await done(users.put("ada", {"email": "a"}))

    for write in (
        lambda: users.put("eve", {"email": "a"}),
        lambda: users.modify("eve", lambda _: {"email": "a"}, default={}),
    ):
        with pytest.raises(UniqueViolation, match=r"^'user/eve' would have the same email"):
            await done(write())


def test_a_failed_validation_names_the_field_without_its_value_or_other_advice():
    class Login(pydantic.BaseModel):
        password: str = pydantic.Field(min_length=10)

    with pytest.raises(EncodeError) as caught:
        Schema("", Login, None).encode(b"k", Login.model_construct(password="secret"))

    assert str(caught.value) == (
        "cannot encode the value for key 'k': ValidationError: 'password': String should have at "
        "least 10 characters"
    )
