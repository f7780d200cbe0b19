"""`migrate`, `delete`, `claim` and `if_version` change a record only as it was read."""

import json
import pickle
from dataclasses import dataclass, make_dataclass, replace

import pytest

import shardkv
from shardkv.records import inline
from tests.support.both_clients import TTL_UNIT, callback, done, on_both_clients, ttl_units


@dataclass
class User:
    email: str
    cents: int


@dataclass
class Job:
    state: str
    number: int = 0


def upgrade(stored):
    return None if "cents" in stored else User(stored["email"], 100 * stored["euros"])


async def old_users(kv, count=5):
    plain = kv.view("user/")
    await done(plain.put_many({str(n): {"email": f"u{n}", "euros": n} for n in range(count)}))
    return plain, kv.view("user/", User)


async def new_jobs(kv, count=4):
    jobs = kv.view("job/", Job)
    await done(jobs.create_index("state"))
    await done(jobs.put_many({str(n): Job("new", n) for n in range(count)}))
    return jobs


def interfering(kv, function, rival):
    """Return a callback that lets a rival write before its first call returns."""
    rivals = [rival]

    async def call(argument):
        if rivals:
            with shardkv.outside():
                await rivals.pop()()
        return function(argument)

    return callback(kv, call)


# Migrations


@on_both_clients
async def test_a_migration_keeps_ttls_and_unique_values_and_can_run_again(kv, monkeypatch):
    monkeypatch.setattr(inline, "TAKEN_ROWS_MAX", 2)
    plain, users = await old_users(kv)
    await done(plain.create_index("email", unique=True))
    await done(plain.expire("3", TTL_UNIT))
    examined = []

    assert await done(kv.view("user/", User, ttl=5).migrate(upgrade, examined.append)) == 5

    assert examined == [2, 4, 5]
    assert dict(await done(users.scan())) == {str(n): User(f"u{n}", 100 * n) for n in range(5)}
    assert await done(plain.get("1")) == {"email": "u1", "cents": 100}
    assert [ttl_units(await done(users.remaining(key))) for key in "23"] == [None, 1]
    assert await done(users.migrate(upgrade)) == 0
    with pytest.raises(shardkv.UniqueViolation):
        await done(users.put("other", User("u1", 0)))


@on_both_clients
async def test_a_migration_loses_no_concurrent_write_and_revives_no_record(kv):
    plain, users = await old_users(kv)

    async def rival():
        await done(plain.put("1", {"email": "u1", "euros": 50}, ttl=TTL_UNIT))
        await done(users.put("2", User("new", 7)))
        await done(plain.delete("3"))

    assert await done(users.migrate(interfering(kv, upgrade, rival))) == 3

    found = await done(users.get_many(["1", "2", "3"]))
    assert found == {"1": User("u1", 5000), "2": User("new", 7)}
    assert ttl_units(await done(users.remaining("1"))) == 1


@on_both_clients
async def test_a_function_that_raises_names_the_key_and_leaves_the_record(kv):
    plain, users = await old_users(kv)
    await done(plain.put("2", {"email": "u2"}))

    with pytest.raises(shardkv.MigrationError, match=r"'user/2' \(KeyError: 'euros'\)") as raised:
        await done(users.migrate(upgrade))

    assert pickle.loads(pickle.dumps(raised.value)).key == b"user/2"
    assert isinstance(raised.value.__cause__, KeyError)
    assert await done(plain.get("2")) == {"email": "u2"}
    await done(plain.delete("2"))
    await done(users.migrate(upgrade))
    assert len(await done(users.scan())) == 4


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (lambda stored: stored | {"cent": 0}, "missing required field `cents`"),
        (lambda stored: stored.update(cents=0), "changed its argument, but returned None"),
    ],
)
@on_both_clients
async def test_a_migration_says_what_its_function_should_have_returned(kv, function, advice):
    _, users = await old_users(kv)

    with pytest.raises(shardkv.MigrationError, match=advice):
        await done(users.migrate(function))


@on_both_clients
async def test_a_field_is_renamed_without_a_gap_in_its_uniqueness(kv):
    plain, users = kv.view("user/"), kv.view("user/", User)
    old = kv.view("user/", make_dataclass("User", [("mail", str), ("cents", int)]))
    await done(old.create_index("mail", unique=True))
    await done(plain.put("a", {"mail": "a", "cents": 1}))

    await done(users.migrate(lambda stored: stored | {"email": stored["mail"]}))
    assert (await done(old.get("a"))).mail == "a"
    await done(users.create_index("email", unique=True))
    assert await done(users.drop_index("mail", unique=True))
    await done(users.migrate(lambda stored: User(stored["email"], stored["cents"])))

    assert await done(plain.get("a")) == {"email": "a", "cents": 1}
    with pytest.raises(shardkv.UniqueViolation):
        await done(users.put("b", User("a", 0)))


@on_both_clients
async def test_a_migration_cannot_create_duplicates_in_a_unique_index(kv):
    plain, users = await old_users(kv, 3)
    await done(plain.create_index("email", unique=True))

    with pytest.raises(shardkv.UniqueViolation):
        await done(users.migrate(lambda stored: User("same", 0)))

    emails = [stored["email"] for _, stored in await done(plain.scan())]
    assert len(set(emails)) == 3


@on_both_clients
async def test_a_migration_repairs_what_no_model_reads_and_handles_large_records(kv):
    users = kv.view("user/", User)
    for key, encoding in enumerate(["utf-8-sig", "utf-16", "utf-8", "utf-8"]):
        stored = {"email": "x" * (1 if key < 2 else 700_000), "euros": key}
        await done(kv.put(f"user/{key}", json.dumps(stored).encode(encoding)))

    assert await done(users.migrate(upgrade)) == 4

    assert [user.cents for _, user in await done(users.scan())] == [0, 100, 200, 300]
    await done(kv.put("user/text", "no JSON"))
    with pytest.raises(shardkv.MigrationError, match="user/text"):
        await done(users.migrate(upgrade))


# Deletes


@on_both_clients
async def test_a_delete_removes_only_the_records_that_still_match(kv):
    jobs = await new_jobs(kv, 5)

    async def rival():
        await done(jobs.put_many({"1": Job("done"), "2": Job("new", 22), "3": Job("new", -1)}))
        await done(jobs.delete("4"))

    query = jobs.where(state="new").filter(interfering(kv, lambda job: job.number >= 0, rival))

    assert await done(query.delete()) == 2
    assert dict(await done(jobs.scan())) == {"1": Job("done"), "3": Job("new", -1)}


@on_both_clients
async def test_a_delete_spares_a_record_whose_value_has_become_incomparable(kv):
    view = kv.view("v/")
    await done(view.create_index("x"))
    await done(view.put("a", {"x": "text"}))

    async def rival():
        await done(view.put("a", {"x": 1}))

    assert await done(view.where(x__lt="z").filter(interfering(kv, bool, rival)).delete()) == 0
    assert await done(view.get("a")) == {"x": 1}


@pytest.mark.long
def test_a_delete_is_not_limited_like_a_transaction():
    with shardkv.open(":memory:", shards=4) as kv:
        jobs = kv.view("job/", Job)
        jobs.create_index("state")
        jobs.put_many({str(n): Job("done" if n else "new") for n in range(10_002)})

        assert jobs.where(state="done").delete() == 10_001
        assert list(jobs) == ["0"]


# Claims


def take(job):
    return replace(job, state="taken")


@on_both_clients
async def test_a_single_worker_claims_in_order_and_keeps_ttls_and_unknown_members(kv):
    jobs = await new_jobs(kv)
    await done(kv.view("job/").put("0", {"state": "new", "number": 0, "newer": 1}, ttl=TTL_UNIT))
    waiting = jobs.where(state="new")

    batches = [await done(waiting.claim(take, limit)) for limit in (1, 2, 5, 1)]

    assert [[key for key, _ in batch] for batch in batches] == [["0"], ["1", "2"], ["3"], []]
    assert batches[0] == [("0", Job("taken", 0))]
    assert await done(kv.view("job/").get("0")) == {"state": "taken", "number": 0, "newer": 1}
    assert ttl_units(await done(jobs.remaining("0"))) == 1


@pytest.mark.parametrize("limit", [1, 2])
@on_both_clients
async def test_a_claim_skips_a_record_that_another_client_writes_first(kv, limit):
    jobs = await new_jobs(kv, 2)

    async def rival():
        await done(jobs.put("0", Job("new", 99)))

    claimed = await done(jobs.where(state="new").claim(interfering(kv, take, rival), limit))

    assert [key for key, _ in claimed] == ["1"]
    assert await done(jobs.get("0")) == Job("new", 99)


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (lambda job: 1 // (1 - job.number) and take(job), ZeroDivisionError),
        (lambda job: None, shardkv.InvalidArgument),
        (lambda job: job, shardkv.InvalidArgument),
        (lambda job: take(job) if job.number < 2 else Job("new", 99), shardkv.InvalidArgument),
        ("take", shardkv.InvalidArgument),
    ],
)
@on_both_clients
async def test_a_claim_whose_function_fails_writes_nothing(kv, function, error):
    waiting = (await new_jobs(kv)).where(state="new")
    with pytest.raises(error):
        await done(waiting.claim(function, limit=3))
    assert await done(waiting.count()) == 4


@on_both_clients
async def test_a_claimed_record_may_leave_the_query_through_its_filter(kv):
    waiting = (await new_jobs(kv, 1)).where(state="new").filter(lambda job: job.number < 1)

    assert await done(waiting.claim(lambda job: Job("new", 1))) == [("0", Job("new", 1))]


@pytest.mark.parametrize("limit", [1, 3])
@on_both_clients
async def test_records_that_cannot_be_decoded_do_not_block_a_queue(kv, limit, caplog):
    waiting = (await new_jobs(kv, 1)).where(state="new")
    await done(kv.view("job/").put_many({key: {"state": "new", "number": []} for key in "!#$%&z"}))

    assert await done(waiting.claim(take, limit)) == [("0", Job("taken", 0))]

    assert "job/!" in caplog.text
    with pytest.raises(shardkv.DecodeError, match="job/!"):
        await done(waiting.claim(take, limit))


@on_both_clients
async def test_a_rejected_write_does_not_hide_the_records_that_were_claimed(kv, caplog):
    jobs = await new_jobs(kv, 2)
    await done(jobs.create_index("number", unique=True))
    waiting = jobs.where(state="new")

    claimed = await done(waiting.claim(lambda job: Job("taken", 7), limit=2))

    assert len(claimed) == 1
    assert "claimed only some" in caplog.text
    with pytest.raises(shardkv.UniqueViolation):
        await done(waiting.claim(lambda job: Job("taken", 7)))


# Versions


@on_both_clients
async def test_a_versioned_write_succeeds_only_on_the_version_that_was_read(kv):
    users = kv.view("user/", User)
    assert await done(users.get_row("a")) == (None, 0)
    await done(kv.view("user/").put("a", {"email": "a", "cents": 1, "newer": 1}))
    user, first = await done(users.get_row("a"))

    second = await done(users.put("a", replace(user, cents=2), if_version=first))

    assert await done(users.get_row("a")) == shardkv.ViewRow(User("a", 2), second)
    assert await done(kv.view("user/").get("a")) == {"email": "a", "cents": 2, "newer": 1}
    for stale in (0, first):
        with pytest.raises(shardkv.VersionMismatch):
            await done(users.put("a", user, if_version=stale))
        with pytest.raises(shardkv.VersionMismatch):
            await done(users.delete("a", if_version=stale))
    assert await done(users.delete("a", if_version=second))
    assert not await done(users.delete("a", if_version=0))
