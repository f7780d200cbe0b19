"""Pins the rows through which Redis gateways of different versions share subscriber counts."""

import json
from pathlib import Path

from shardkv.redis.data import pubsub_registrations as stored


def test_registrations_match_the_golden_samples() -> None:
    for sample in json.loads(Path(__file__).with_name("redis-registrations-1.json").read_text()):
        name, owner, key, value = (
            sample[field].encode("latin-1") for field in ("topic", "owner", "key", "value")
        )
        topic = stored.Topic(name, sample["is_pattern"])

        assert stored.decode(key, value) == (topic, owner, sample["subscribers"])
        assert stored.registration_prefix(topic) + owner == key
        assert stored.encode_count(sample["subscribers"]) == value
        # Version 0.3.0 hides this key range, and delivers only values that start with 01.
        assert key.startswith(b"\0\xffpub{") and not value.startswith(b"\x01")
