"""The load of the rolling upgrade test: one worker for the Python client, and one for each node.

`python -P upgrade_load.py DIRECTORY ENDPOINTS NAME=URL...` runs with the previous release on its
path, so it imports nothing from the tests. Each worker repeats a round of self-checking steps on
its own keys, and writes the number of completed rounds to `DIRECTORY/NAME`. The first failure
prints the worker, the step and the traceback, and ends the process.
"""

import http.client
import itertools
import json
import os
import sys
import threading
import time
import traceback
from contextlib import closing
from pathlib import Path

import shardkv

SECONDS = 30
"""How long a request may take, including failovers and the restart of its node."""
PAUSE_SECONDS = 0.05
SPREAD = range(6)
"""The keys of a transaction, which are enough to span groups."""


class ClientSteps:
    """Steps through the Python client, which hides every failover and so may never fail."""

    def __init__(self, endpoints):
        self.kv = shardkv.connect(endpoints.split(","), timeout=SECONDS)
        self.changes = self.kv.watch("client/watched")

    def write_and_read(self, n):
        self.kv.put("client/plain", str(n))
        expect(self.kv.get("client/plain"), b"%d" % n)
        expect(self.kv.get("client/plain", consistency="spread"), b"%d" % n)
        assert self.kv.get("client/plain", consistency="stale") != b"%d" % (n + 1)

    def add_exactly_once(self, n):
        self.kv.add("client/counter")
        expect(self.kv.get("client/counter"), b"%d" % n)

    def transact(self, n):
        def advance(t):
            before = [row.value for row in t.list("client/txn/")]
            for at in SPREAD:
                t[f"client/txn/{at}"] = str(n)
            return before

        expect(self.kv.transact(advance), [b"%d" % (n - 1) for _ in SPREAD if n > 1])

    def list_and_count(self, n):
        rows = [(b"client/txn/%d" % at, b"%d" % n) for at in SPREAD]
        expect([(row.key, row.value) for row in self.kv.list("client/txn/", values=True)], rows)
        backward = self.kv.list(start="client/txn/1", end="client/txn/4", reverse=True)
        expect([row.key for row in backward], [key for key, _ in rows[3:0:-1]])
        assert b"client/txn/" in [row.key for row in self.kv.list("client/", delimiter="/")]
        expect(self.kv.count("client/txn/"), len(rows))

    def write_and_delete_many(self, n):
        values = {f"client/many/{at}": b"%d" % n for at in range(20)}
        self.kv.put_many(values)
        expect(self.kv.get_many(values), values)
        expect(self.kv.delete_prefix("client/many/"), len(values))

    def watch(self, n):
        self.kv.put("client/watched", str(n))
        while (change := self.changes.next(timeout=SECONDS)) and int(change.value) < n:
            pass
        expect(change and change.value, b"%d" % n)

    def expire(self, n):
        self.kv.put("client/long", "x", ttl=600)
        assert 0 < self.kv.remaining("client/long") <= 600
        self.kv.put("client/short", "x", ttl=0.1)
        until(lambda: self.kv.get("client/short") is None, "the key to expire")


class HttpSteps:
    """Steps through one node's HTTP API. Requests are repeatable, because the node restarts."""

    def __init__(self, name, address):
        self.name, self.address = name, address

    def write_and_read(self, n):
        self._call("PUT", f"/kv/{self.name}/plain", str(n))
        expect(self._call("GET", f"/kv/{self.name}/plain"), b"%d" % n)

    def append_exactly_once(self, n):
        self._call("POST", f"/append/{self.name}/log", "x", **{"Idempotency-Key": f"round-{n}"})
        expect(self._call("GET", f"/kv/{self.name}/log"), b"x" * n)

    def transact(self, n):
        keys = [f"{self.name}/txn/{at}" for at in SPREAD]
        self._post("/txn", {"then": [{"op": "put", "key": key, "value": str(n)} for key in keys]})
        rows = self._post("/snapshot", {"range": {"prefix": f"{self.name}/txn/"}})["keys"]
        expect([(row["key"], row["value"]) for row in rows], [(key, str(n)) for key in keys])

    def list_and_count(self, n):
        rows = json.loads(self._call("GET", f"/kv?prefix={self.name}/txn/&values=true"))["keys"]
        expect([row["value"] for row in rows], [str(n) for _ in SPREAD])
        level = json.loads(self._call("GET", f"/kv?prefix={self.name}/&delimiter=/"))["keys"]
        assert f'"{self.name}/txn/"' in json.dumps(level), level
        counted = json.loads(self._call("GET", f"/count?prefix={self.name}/txn/"))
        expect(counted, {"count": len(SPREAD)})

    def watch(self, n):
        def is_reported():
            with closing(http.client.HTTPConnection(self.address, timeout=SECONDS)) as connection:
                connection.request("GET", f"/watch?prefix={self.name}/watched")
                with connection.getresponse() as events:
                    for line in events:
                        if line == b"event: ready\n":
                            self._call("PUT", f"/kv/{self.name}/watched", f"round {n}")
                        elif b'"round %d"' % n in line:
                            return True
            return False

        until(is_reported, "the watch to report a change")

    def expire(self, n):
        path = f"/kv/{self.name}/short"
        self._call("PUT", path, "x", **{"Shardkv-Ttl": "0.1"})
        until(lambda: self._call("GET", path) is None, "the key to expire")

    def _post(self, path, document):
        headers = {"Content-Type": "application/json"}
        return json.loads(self._call("POST", path, json.dumps(document), **headers))

    def _call(self, method, path, body=None, **headers):
        """Return the body of the response, or None for an absent key."""

        headers.setdefault("Content-Type", "application/octet-stream")
        if method == "GET" and path.startswith("/kv/"):
            headers["Accept"] = "application/octet-stream"

        def attempt():
            with closing(http.client.HTTPConnection(self.address, timeout=SECONDS)) as connection:
                connection.request(method, path, body, headers)
                with connection.getresponse() as response:
                    status, content = response.status, response.read()
            if status in (503, 504):
                raise ConnectionError(f"status {status}: {content!r}")
            assert status < 300 or (method, status) == ("GET", 404), (method, path, status, content)
            return [None if status == 404 else content]

        return until(attempt, f"{method} {path}")[0]


def expect(found, wanted):
    assert found == wanted, f"expected {wanted!r}, found {found!r}"


def until(attempt, what):
    """Return the first true result of `attempt`, also retrying while a node is unavailable."""
    deadline, last = time.monotonic() + SECONDS, None
    while time.monotonic() < deadline:
        try:
            if last := attempt():
                return last
        except (ConnectionError, http.client.HTTPException) as error:
            last = error
        time.sleep(PAUSE_SECONDS)
    raise AssertionError(f"waited {SECONDS} s for {what}; the last attempt gave {last!r}")


def work(steps, progress):
    names = [name for name in vars(type(steps)) if not name.startswith("_")]
    for number in itertools.count(1):
        for name in names:
            progress.with_suffix(".step").write_text(name)
            try:
                getattr(steps, name)(number)
            except Exception:
                print(f"worker {progress.name} failed in step {name} of round {number}:")
                print(traceback.format_exc(), flush=True)
                os._exit(1)
        progress.with_suffix(".new").write_text(str(number))
        progress.with_suffix(".new").replace(progress)
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    _, directory, endpoints, *nodes = sys.argv
    print("the client is version", shardkv.__version__, "from", shardkv.__file__, flush=True)
    for name, address in (node.split("=") for node in nodes):
        arguments = (HttpSteps(name, address), Path(directory, name))
        threading.Thread(target=work, args=arguments, daemon=True).start()
    work(ClientSteps(endpoints), Path(directory, "client"))
