"""Tests for which fields of a view can be indexed, and for the values that a query looks up."""

import json
import pickle
from datetime import datetime, timedelta
from decimal import Decimal

import pytest

from shardkv import InvalidArgument
from shardkv.records.schema import Schema


class OwnClassOnly:
    def dumps(self, value):
        return json.dumps(vars(value))

    def loads(self, data):
        return json.loads(data)


@pytest.mark.parametrize("codec", ["json", json, OwnClassOnly()])
def test_a_json_codec_can_index_any_path(codec):
    Schema("a/", codec, None).field("address.city")


@pytest.mark.parametrize("codec", ["msgpack", "text", "bytes", pickle])
def test_other_codecs_cannot_be_indexed(codec):
    with pytest.raises(InvalidArgument, match="does not store JSON objects"):
        Schema("a/", codec, None).field("name")


@pytest.mark.parametrize(
    "value", [datetime.min, Decimal(1), [1], (1,), {}, b"a", timedelta(1), object()]
)
def test_a_query_cannot_look_up(value):
    with pytest.raises(InvalidArgument, match="which JSON does not have"):
        Schema("a/", "json", None).field("name").values.to_json(value)
