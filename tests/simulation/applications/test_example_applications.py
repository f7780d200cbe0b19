"""Runs the adapters in docs/examples under `shardkv_sim`."""

import importlib.util
import time
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest
from flask import Flask, session

import shardkv
from tests.support.processes import ROOT

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
pytestmark = [pytest.mark.long, pytest.mark.shardkv_sim(seeds=40)]


def load(name):
    spec = importlib.util.spec_from_file_location(name, ROOT / "docs/examples" / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


rate_limiter, django_cache, flask_sessions = map(
    load, ("rate_limiter", "django_cache", "flask_sessions")
)


def test_the_rate_limiter_never_exceeds_its_limit(shardkv_sim):
    allowed = Counter()

    def server(kv):
        limiter = rate_limiter.Limiter(kv, requests=2, seconds=5)
        for _ in range(6):
            window = int(time.time()) // 5
            with suppress(*TRANSIENT):
                if limiter.wait("client") == 0:
                    allowed[window] += 1
            time.sleep(0.5)

    shardkv_sim.run(server, server)

    assert max(allowed.values(), default=0) <= 2, allowed


def test_the_django_cache_adds_once_and_loses_no_increment(shardkv_sim):
    cache, counts = django_cache.StoreCache("cluster:7400", {"TIMEOUT": 3600}), Counter()

    def server(kv):
        with suppress(*TRANSIENT):
            added = cache.add("count", 0)
            counts["winners"] += added
        for _ in range(3):
            with suppress(ValueError, *TRANSIENT):
                cache.incr("count")
                counts["incremented"] += 1

    shardkv_sim.run(server, server)

    assert counts["winners"] <= 1
    assert counts["incremented"] <= cache.get("count", 0) <= 6


def test_a_flask_session_is_never_restored_after_a_logout(shardkv_sim):
    app = Flask(__name__)
    app.session_interface = flask_sessions.StoredSessions(shardkv.connect())
    app.add_url_rule("/visit", "visit", lambda: session.update(at=time.time()) or "")
    app.add_url_rule("/logout", "logout", lambda: session.clear() or "")
    first = app.test_client()
    first.get("/visit")
    cookie = first.get_cookie("session").value

    def request(paths, kv):
        client = app.test_client()
        for path in paths:
            client.set_cookie("session", cookie)
            status = client.get(path).status_code
        return status

    _, status = shardkv_sim.run(partial(request, ["/visit"] * 3), partial(request, ["/logout"]))

    assert status != 200 or f"session/{cookie}" not in shardkv_sim.kv
