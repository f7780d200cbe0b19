"""Services written as the manual shows, under `shardkv_sim` with conflicts and lost locks."""

import time
from contextlib import suppress
from functools import partial

import pytest

import shardkv

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)


class SoldOut(Exception):
    pass


def take(kv, item):
    def decrement(left):
        if not left:
            raise SoldOut
        return left - 1

    kv.view("stock/").modify(item, decrement)


def order(kv, name, t):
    kv.view("order/")[name] = ["tea", "cup"]
    take(kv, "tea")
    take(kv, "cup")
    kv.add("sold")
    kv.append("ledger", f"{name};")


def check_shop(shardkv_sim):
    def customer(name, kv):
        for number in range(3):
            with suppress(SoldOut, *TRANSIENT):
                kv.transact(partial(order, kv, f"{name}{number}"))

    kv = shardkv_sim.kv
    kv.view("stock/").update(tea=9, cup=4)

    shardkv_sim.run(partial(customer, "ada"), partial(customer, "bob"))

    orders = sorted(kv.view("order/"))
    assert dict(kv.view("stock/")) == {"tea": 9 - len(orders), "cup": 4 - len(orders)}
    assert int(kv.get("sold") or 0) == len(orders) <= 4
    assert sorted((kv.get("ledger") or b"").decode().split(";")[:-1]) == orders


@pytest.mark.shardkv_sim(seeds=1)
def test_calls_through_the_store_join_a_simulated_transaction(shardkv_sim):
    check_shop(shardkv_sim)


@pytest.mark.long
@pytest.mark.shardkv_sim(seeds=8, cluster=True)
def test_an_order_takes_all_of_its_items_or_none(shardkv_sim):
    check_shop(shardkv_sim)


@pytest.mark.long
@pytest.mark.shardkv_sim(seeds=8, cluster=True)
def test_no_ticket_is_issued_twice_when_locks_are_broken(shardkv_sim):
    def clerk(kv):
        for _ in range(4):
            with suppress(shardkv.LockLost, *TRANSIENT), kv.lock("tickets"):
                number = int(kv.get("next") or 0)
                time.sleep(1)
                kv.put("next", str(number + 1))
                kv.append("issued", f"{number};")

    def operator(kv):
        for _ in range(4):
            time.sleep(1.7)
            with suppress(*TRANSIENT):
                claims = sorted(kv.list("{tickets}/lock/"), key=lambda claim: claim.version)
                kv.delete_many([claim.key for claim in claims[:1]])

    shardkv_sim.run(clerk, clerk, clerk, operator)

    issued = [int(number) for number in (shardkv_sim.kv.get("issued") or b"").split(b";")[:-1]]
    assert issued == sorted(set(issued))
