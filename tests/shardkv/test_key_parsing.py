"""Tests every function that builds, parses or matches keys, with names of all bytes."""

from binascii import crc_hqx
from itertools import product
from random import Random

import pytest

from shardkv.access.permissions import KeyPermissions
from shardkv.client.selection import select
from shardkv.common.routing import SlotRouting, hash_tag, pinned_shard
from shardkv.group.statemachine.range_delete import _may_be_deleted
from shardkv.group.statemachine.rows import after_prefix
from shardkv.protocol import internal_keys as table
from shardkv.protocol import redis_segments as segments
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.hinted_handoff import original_of, sibling_prefix
from shardkv.protocol.internal_keys import KeyFormat, RowKind, form_of, verdict_on
from shardkv.protocol.locks import lock_name
from shardkv.protocol.ranges import Bounds, prefix_end
from shardkv.protocol.redis_collections import parse_head
from shardkv.recipes.lock_queue import claim_prefix
from shardkv.redis.data import pubsub_messages as messages
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.pubsub_registrations import Topic, decode_key, registration_prefix
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import store_key
from shardkv.redis.keyspace_commands import literal_prefix
from shardkv.transfer.formats.csv_escapes import escape_row, unescape
from shardkv.transfer.formats.native import add_prefix
from tests.support.internal_rows import ID, collection
from tests.support.key_names import BYTES, NAMES

STAMP = b"%014x%b" % (7_000_000, ID)
WITHOUT_BRACES = [name for name in NAMES if b"{" not in name and b"}" not in name]
TAGGED = [form % name for name in WITHOUT_BRACES for form in (b"%b{t}", b"{%b}x", b"{t}%b!")]
HOME = segments.new_home(b"cart", Random(1))

slot_of = SlotRouting(16384)  # With this many shards, each has one slot.


def derived_keys(name: bytes) -> dict[KeyFormat, tuple[bytes, bytes]]:
    """Return the prefix and the suffix of each kind of key that is stored on behalf of a name."""
    found = {
        table.HOME: (segments.homes_prefix(name), ID),
        table.SEGMENT: (segments.homes_prefix(name), ID + b"/1234567890123456789"),
        table.PUBSUB_ROW: (messages.channel_prefix(name), STAMP),
    }
    if not name.startswith(b"}"):
        found[table.LOCK_CLAIM] = claim_prefix(name), ID * 2
    if (siblings := sibling_prefix(name)) is not None:
        found[table.SIBLING_ROW] = siblings, ID
    return found


def words(alphabet: bytes, length_max: int) -> list[bytes]:
    return [bytes(each) for n in range(length_max + 1) for each in product(alphabet, repeat=n)]


def test_an_internal_key_has_its_form_whatever_its_name() -> None:
    seen = {table.SWEEPER}  # It contains no name.
    for name in (*NAMES, *TAGGED):
        assert form_of(name) is None and not table.names_a_namespace(name), name
        keys = derived_keys(name) | {table.FILE_ROW: (HIDDEN + name, ID)}
        for form, (prefix, suffix) in keys.items():
            assert form_of(prefix + suffix) is form, (form.name, name)
            assert form.is_named_by(prefix), (form.name, name)
            assert not table.are_ordinary([b"a", prefix + suffix]), (form.name, name)
        seen.update(keys)
    assert seen == {*table.FORMS}, "add the new form to derived_keys"


def test_a_key_that_differs_from_an_internal_one_by_a_byte_is_ordinary() -> None:
    keys = [HOME, HOME + b"/" + b"1" * 19, b"{a}/lock/" + ID * 2, b"{a}/copy/" + ID]
    misses = [key + byte for key in (*keys, table.SWEEPER_KEY) for byte in BYTES]
    misses += [key[:-1] + byte for key in keys for byte in BYTES if byte not in ID]
    misses += [byte + key for key in keys[:2] for byte in BYTES if byte != b"{"]
    misses += [HOME + b"/" + byte for byte in BYTES if not byte.isdigit()]
    for key in misses:
        assert form_of(key) is original_of(key) is segments.parse_segment_key(key) is None, key
        assert not segments.is_segment_key(key), key
        assert _may_be_deleted(key, 6), key


def test_the_rows_of_a_collection_lead_back_to_its_name() -> None:
    rng = Random(1)
    for name in NAMES:
        home, _, segment, head = collection(name, segments.new_home(name, rng))

        assert segments.key_of_home(home.key) == name
        assert segments.parse_segment_key(home.key) == (home.key, None)
        assert segments.parse_segment_key(segment.key) == (home.key, 1)
        assert segments.is_segment_key(segment.key), name
        assert parse_head(head.value).home == home.key
        for key, value in (home[:2], (home.key, b""), segment[:2]):
            assert verdict_on(key, value) is RowKind.INTERNAL, key


def test_a_legacy_segment_is_recognized_whatever_bytes_encode_its_length() -> None:
    for byte in BYTES:
        for header in (b"\xdc" + byte * 2, b"\xdd" + byte * 4):
            assert segments.is_segment_value(segments.MARK + header + b"\xa5RPUSH"), header


def test_a_sibling_leads_back_to_its_key_and_shares_its_slot() -> None:
    for name in (*WITHOUT_BRACES, *TAGGED, b"{a", b"a{", b"a}{t}"):
        sibling = sibling_prefix(name) + ID

        assert original_of(sibling) == name
        assert slot_of(sibling) == slot_of(name), name
        assert add_prefix(b"new/", sibling) == sibling_prefix(b"new/" + name) + ID
        assert table.is_deleted_with(sibling, b"", name.__eq__), name
        assert not table.is_deleted_with(sibling, b"", name.__ne__), name


def test_a_claim_leads_back_to_its_lock_and_shares_a_slot_with_other_claims() -> None:
    for name in (*NAMES, *TAGGED):
        if not name.startswith(b"}"):
            claim = claim_prefix(name) + ID * 2

            # A name with a stray `}` is reported with its tag, which names the same lock.
            assert claim_prefix(lock_name(claim)) == claim_prefix(name)
            assert b"}" in name or lock_name(claim) == name
            assert slot_of(claim) == slot_of(claim_prefix(name)), name
            assert not _may_be_deleted(claim, 6), name


def test_messages_and_registrations_lead_back_to_their_channel() -> None:
    for name in (b"", b"\0\0", *BYTES, *NAMES):
        prefix = messages.channel_prefix(name)

        assert messages.channel_of(prefix + STAMP) == name
        assert messages.published_at(prefix + STAMP) == 7, name
        assert slot_of(prefix + STAMP) == slot_of(prefix), name
        for topic in (Topic(name, False), Topic(name, True)):
            assert decode_key(registration_prefix(topic) + ID) == (topic, ID)


def test_only_the_first_hash_tag_decides_the_shard() -> None:
    routing = SlotRouting(16384)
    for key in (*NAMES, *TAGGED, *words(b"{}\n", 5)):
        inside, closing, _ = key.partition(b"{")[2].partition(b"}")
        tag = inside if closing else b""

        assert hash_tag(key) == (tag or key)
        assert routing(key) == crc_hqx(tag or key, 0) % 16384, key
        assert pinned_shard(routing, key) == (routing(key) if tag else None), key


@pytest.mark.long
def test_a_permission_covers_the_keys_of_exactly_the_names_with_its_prefix() -> None:
    for name in WITHOUT_BRACES:
        keys = [name, b"{%b}" % name, *map(b"".join, derived_keys(name).values())]
        keys.append(segments.homes_prefix(b"{%b}" % name) + ID)
        near = {name, name[:-1], name[1:], name + b"/", name.swapcase(), name[:1] + b"." + name[2:]}
        for granted in near:
            user, expected = KeyPermissions("ann", (granted,), (granted,)), name.startswith(granted)
            for key in keys:
                assert user.may_read(key) == user.may_write(key) == expected, (granted, key)
            assert user.may_list(name) == user.may_delete_prefix(name) == expected, (granted, name)


def test_a_channel_needs_the_same_permission_as_a_key_of_its_name() -> None:
    for name in (*NAMES, *words(b"{}\0a", 4)):
        message = messages.channel_prefix(name) + STAMP
        for granted in (name, name + b"}", name.translate(None, b"{}")):
            user = KeyPermissions("ann", (granted,), (granted,))
            assert user.may_read(message) == user.may_write(message) == user.may_write(name), name


def test_csv_escapes_are_reversible_for_every_mix_of_special_characters() -> None:
    for key in words(b"'\"=;\r\n 1", 4):
        for cell, is_escaped in escape_row(key, key).values():
            assert (unescape(cell) if is_escaped else cell.encode()) == key


def test_the_range_of_a_prefix_holds_exactly_the_keys_that_start_with_it() -> None:
    edges = words(b"\0\1\xfe\xff", 3)
    for prefix in (*edges, *NAMES):
        end = prefix_end(prefix)
        near = [prefix[:-1] + byte for byte in BYTES]
        for key in (*edges, *near, prefix + b"\xff" * 99):
            assert (prefix <= key and (end is None or key < end)) == key.startswith(prefix)
        assert end is None or after_prefix(prefix) == end
        assert select(b"", prefix, end).scope == prefix


def test_the_scope_of_a_range_is_a_prefix_of_all_its_keys() -> None:
    keys = words(b"\0\1\xfe\xff", 3)
    for start, end in product(keys, [*keys, None]):
        scope = select(b"", start, end).scope
        inside = [key for key in keys if start <= key and (end is None or key < end)]
        assert all(key.startswith(scope) for key in inside), (start, end)


def test_a_cursor_skips_only_its_own_entry() -> None:
    keys = words(b"\0\n\xff", 3)[1:]
    for cursor, delimiter in product(keys, (b"", b"\0", b"\n", b"\xff", b"\xff\xff")):
        entries = {k: b"".join(k.partition(delimiter)[:2]) if delimiter else k for k in keys}
        start, end, *_ = Bounds(delimiter=delimiter).after_cursor(cursor)

        rest = [key for key in keys if start <= key and (end is None or key < end)]
        assert rest == [key for key in keys if entries[key] > entries[cursor]], (cursor, delimiter)


def test_glob_wildcards_match_every_byte() -> None:
    for pattern in (b"*", b"???", b"*m*n*", b"*?", b"[\0-\xff]*"):
        assert all(compile_glob(pattern).fullmatch(name) for name in NAMES if b"m" in name[:2])
    assert [byte for byte in BYTES if not compile_glob(b"[^a]").fullmatch(byte)] == [b"a"]


def test_a_literal_in_a_glob_matches_only_itself() -> None:
    for byte in BYTES:
        for pattern in [b"\\" + byte, b"[\\%b]" % byte] + [byte] * (byte not in b"*?[\\"):
            assert list(filter(compile_glob(pattern).fullmatch, BYTES)) == [byte]
            assert byte.startswith(literal_prefix(pattern))


def test_redis_reserves_only_the_prefixes_of_databases_and_internal_keys() -> None:
    reserved = {b"\0" + byte for byte in (*BYTES[:16], b"\xff")}
    for name in (*NAMES, *BYTES, *[b"\0" + byte for byte in BYTES]):
        assert store_key(name, 10) == b"\0\n" + name
        if name in reserved:
            with pytest.raises(ErrorReply, match="reserved"):
                store_key(name, 0)
        else:
            assert store_key(name, 0) == name
