"""Tests for when the state machine applies a hinted write, and which base versions it reports."""

from itertools import count, product

from shardkv.common.types import Answer, Code
from shardkv.protocol import commands as c
from tests.support.shard_states import PREPARED, apply_all, puts, sole_owner
from tests.support.stores import S0, S1, S2, S3, delete, ok, put

TRACKED, UNTRACKED = b"h/k", b"k"
STAMP = c.WriteStamp(7, 5)


class Shard:
    """A shard that tracks the prefix `h/`, and one client of it."""

    def __init__(self):
        self.group, _ = sole_owner()
        apply_all(self.group, c.TrackKeys(S0, (b"h/",)))
        self._seqs = count(1)

    def send(self, command):
        seq = next(self._seqs)
        return self.group.apply(command._replace(seq=seq, floor=seq))

    def write(self, key, value):
        return self.send(delete(1, 1, key) if value is None else put(1, 1, key, value))

    def hinted(self, key, value, base=None, stamp=c.NO_STAMP):
        return self.send(c.HintedWrite(S0, 1, 1, 1, key, value, base, stamp))

    def value(self, key):
        found = self.group.get(key)
        return found.value if found.version else None

    def delete_history(self, key):
        return self.group.machine.delete_history(self.group.rows, S0, key)

    def base(self, key):
        version = self.group.get(key).version
        return c.BaseVersion(version, 0 if version else self.delete_history(key)[0])


def test_a_hinted_write_is_applied_only_if_its_key_is_unchanged():
    shard = Shard()
    histories = ((), (b"1",), (b"1", None), (None, b"1"))
    cases = product((TRACKED, UNTRACKED), histories, histories, (b"new", b"", None))
    for number, case in enumerate(cases):
        prefix, before, meanwhile, value = case
        key = prefix + b"%d" % number
        for each in before:
            shard.write(key, each)
        base = shard.base(key)
        for each in meanwhile:
            shard.write(key, each)
        expected = (Code.VERSION_MISMATCH, shard.value(key)) if meanwhile else (Code.OK, value)

        code, details = shard.hinted(key, value, base)

        assert (code, shard.value(key)) == expected, case
        assert details == shard.base(key), case


def test_deleting_another_key_conflicts_only_with_an_untracked_absent_key():
    shard = Shard()
    shard.write(b"other", b"v")
    shard.write(b"other", None)

    assert shard.hinted(TRACKED, b"v", c.NO_BASE) == ok(2, 0)
    assert shard.hinted(UNTRACKED, b"v", c.NO_BASE) == Answer(Code.VERSION_MISMATCH, (0, 1))


def test_a_writer_with_an_outdated_base_replaces_only_its_own_earlier_write():
    shard = Shard()
    stamps = (c.NO_STAMP, c.WriteStamp(8, 6), *(c.WriteStamp(7, each) for each in (4, 5, 6)))
    for number, case in enumerate(product((b"own", b"", None), (False, True), stamps)):
        first, is_overwritten, stamp = case
        key = TRACKED + b"%d" % number
        shard.hinted(key, first, None, STAMP)
        if is_overwritten:
            shard.write(key, b"foreign")
        writer = shard.group.machine.last_writer(shard.group.rows, S0, key, shard.base(key).version)
        assert writer == (c.NO_STAMP if is_overwritten else STAMP), case
        if stamp in ((7, 4), (7, 5)):
            expected = Code.SUPERSEDED, shard.value(key)
        elif stamp == (7, 6) and not is_overwritten:
            expected = Code.OK, b"new"
        else:
            expected = Code.VERSION_MISMATCH, shard.value(key)

        code = shard.hinted(key, b"new", c.NO_BASE, stamp).code

        assert (code, shard.value(key)) == expected, case


def test_a_hinted_delete_leaves_no_row_for_its_key():
    """Only the tombstone table, which has a fixed size, remembers the delete."""
    shard = Shard()
    shard.hinted(TRACKED, b"v", None, STAMP)

    assert shard.hinted(TRACKED, None, None, c.WriteStamp(7, 6)).code is Code.OK

    assert [key for key in shard.group.copy(S0) if key.endswith(TRACKED)] == []


def test_only_a_successful_plain_delete_of_a_tracked_key_reports_its_horizon():
    shard, command = Shard(), delete(1, 1, TRACKED)

    assert shard.write(TRACKED, b"v") == ok(1)
    assert shard.send(command._replace(if_version=9)) == Answer(Code.VERSION_MISMATCH, (1,))
    assert shard.send(command) == ok(0, 2)
    assert shard.send(command) == ok(0, 3)
    assert shard.send(command._replace(idempotency_key=c.IdempotencyKey.named(b"1"))) == ok(0)
    assert shard.write(UNTRACKED, None) == ok(0)
    shard.group.restart()
    assert shard.write(TRACKED, b"v") == ok(5)


def test_the_horizon_of_a_locked_key_stays_below_its_prepared_version():
    shard = Shard()
    shard.write(TRACKED, None)
    shard.send(c.Prepare(S0, 1, 1, 1, PREPARED, 1, (), puts(TRACKED)))
    _, horizon = shard.write(b"h/other", None).details

    assert shard.delete_history(TRACKED) == (1, 1)
    apply_all(shard.group, c.Finish(S0, PREPARED, False))
    assert shard.delete_history(TRACKED) == (horizon, 1)


def test_tracking_starts_at_the_highest_deleted_version():
    shard = Shard()
    for key, value in ((UNTRACKED, b"v"), (UNTRACKED, None), (b"other", b"v")):
        shard.write(key, value)

    apply_all(shard.group, c.TrackKeys(S0, (UNTRACKED,)))

    assert shard.delete_history(UNTRACKED) == (1, 1)


def test_each_shard_reports_the_prefixes_that_it_does_not_track():
    group, both = Shard().group, [b"g/", b"h/"]
    apply_all(group, c.TrackKeys(S1, tuple(both)))

    assert dict(group.machine.untracked_prefixes(both)) == {S0: [b"g/"], S2: both, S3: both}
