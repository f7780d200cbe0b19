"""Migrations, deletes and claims beside other writers, in simulated time and under faults."""

import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace

import pytest

import shardkv

pytestmark = pytest.mark.long
TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
KEYS = [f"{number:02}" for number in range(12)]


@dataclass
class Account:
    email: str
    cents: int


@dataclass
class Job:
    state: str
    worker: int = 0


def until_done(call):
    while True:
        with suppress(*TRANSIENT):
            return call()
        time.sleep(1)


@pytest.mark.shardkv_sim(seeds=4, cluster=True)
def test_a_migration_that_crashes_loses_no_update_and_converts_each_record_once(shardkv_sim):
    plain = shardkv_sim.kv.view("account/")
    plain.create_index("email", unique=True)
    plain.put_many({key: {"email": key, "euros": 0, "deposits": []} for key in KEYS}, ttl=86_400)

    def in_cents(stored):
        time.sleep(0.01)  # This lets deposits come between the listing and the write.
        if "euros" in stored:
            stored["cents"] = 100 * stored.pop("euros")
            return stored
        return None

    def migrate(kv):
        until_done(lambda: kv.view("account/").migrate(in_cents))

    def deposit(kv):
        for number, key in enumerate(KEYS * 2):

            def add(stored, number=number):
                if number not in stored["deposits"]:
                    stored["deposits"].append(number)
                    unit, amount = ("euros", 1) if "euros" in stored else ("cents", 100)
                    stored[unit] += amount
                return stored

            until_done(lambda key=key, add=add: kv.view("account/").modify(key, add))

    shardkv_sim.run(migrate, deposit, restart=True)

    accounts = shardkv_sim.kv.view("account/", Account)
    assert dict(accounts.items()) == {key: Account(key, 200) for key in KEYS}
    assert all(map(accounts.remaining, KEYS))


@pytest.mark.shardkv_sim(seeds=4, cluster=True)
def test_a_delete_never_removes_a_record_that_has_stopped_matching(shardkv_sim):
    jobs = shardkv_sim.kv.view("job/", Job)
    jobs.create_index("state")
    jobs.put_many(dict.fromkeys(KEYS, Job("old")))

    def purge(kv):
        slowly = kv.view("job/", Job).where(state="old").filter(lambda _: not time.sleep(0.01))
        until_done(slowly.delete)

    def renew(kv):
        renewed = []
        for key in KEYS[::2]:
            with suppress(KeyError):
                until_done(lambda key=key: kv.view("job/", Job).modify(key, lambda _: Job("new")))
                renewed.append(key)
        return renewed

    _, renewed = shardkv_sim.run(purge, renew)

    assert dict(jobs.items()) == dict.fromkeys(renewed, Job("new"))


@pytest.mark.shardkv_sim(seeds=2)
def test_eight_workers_rarely_conflict_and_never_share_a_job(shardkv_sim):
    jobs, attempts = shardkv_sim.kv.view("job/", Job), Counter()
    jobs.create_index("state")
    jobs.put_many({f"{number:03}": Job("new") for number in range(240)})

    def worker(number):
        def take(job):
            attempts[number] += 1
            return replace(job, state="taken", worker=number)

        def work(kv):
            waiting, taken = kv.view("job/", Job).where(state="new"), []
            while claimed := until_done(lambda: waiting.claim(take)):
                taken += claimed
            return taken

        return work

    taken = [pair for each in shardkv_sim.run(*map(worker, range(8))) for pair in each]

    stored = dict(jobs.items())
    assert len(dict(taken)) == len(taken)
    assert dict(taken).items() <= stored.items()
    assert {job.state for job in stored.values()} == {"taken"}
    assert attempts.total() < 1.6 * len(stored)
