"""Each way in which the blocking client can write a new key, some with other keys beside it."""

from shardkv import Put, Version


def in_transaction(kv, key, value):
    kv.transact(lambda t: t.put(key, value + " " * len(t.list("other/"))))


def fenced(kv, key, value):
    with kv.lock("lock") as held:
        held.put(key, value)


def leased(kv, key, value):
    with kv.lease() as lease:
        lease.put(key, value)
        kv.put(key, value)  # It would go with the lease.


WRITES = {
    "put": lambda kv, key, value: kv.put(key, value),
    "put with a TTL": lambda kv, key, value: kv.put(key, value, ttl=60),
    "put to all replicas": lambda kv, key, value: kv.put(key, value, consistency="all"),
    "conditional put": lambda kv, key, value: kv.put(key, value, if_version=0),
    "large record": lambda kv, key, value: kv.put(key, value + " " * 5000),
    "append": lambda kv, key, value: kv.append(key, value),
    "append with a TTL": lambda kv, key, value: kv.append(key, value, ttl=60),
    "idempotent put": lambda kv, key, value: kv.put(key, value, idempotency_key=value),
    "idempotent batch": lambda kv, key, value: kv.batch([Put(key, value)], idempotency_key=value),
    "batch": lambda kv, key, value: kv.batch([Put(key, value)]),
    "batch of shards": lambda kv, key, value: kv.batch([*others(8), Put(key, value)]),
    "batch with a TTL": lambda kv, key, value: kv.batch([*others(8), Put(key, value, ttl=60)]),
    "txn": lambda kv, key, value: kv.txn([Version("none", 0)], [*others(8), Put(key, value)]),
    "large txn": lambda kv, key, value: kv.txn([], [*others(600), Put(key, value)]),
    "put_many": lambda kv, key, value: kv.put_many({key: value, "user/none": "no record"}),
    "transact": in_transaction,
    "fenced": fenced,
    "leased": leased,
}


def others(count):
    return [Put(f"other/{number}", "") for number in range(count)]
