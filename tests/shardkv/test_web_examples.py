"""Tests for the web framework examples, using the real frameworks and an embedded store."""

from collections.abc import Iterator
from contextvars import Context
from functools import partial
from typing import Any

import pytest
from django.conf import settings
from django.core.cache import CacheKeyWarning, caches
from django.test import override_settings
from flask import Flask, flash, session

import shardkv
from tests.support.web_examples import example

WHERE = "here"


@pytest.fixture(scope="module")
def kv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path_factory.mktemp("web") / "store") as store:
        yield store


def server(kv: shardkv.Store) -> Flask:
    """One of several application servers that serve the same site."""
    app = Flask("site")
    app.session_interface = example("flask_sessions").StoredSessions(kv)

    @app.post("/login/<user>")
    def login(user: str) -> str:
        session["user"] = user
        session.permanent = True
        return "in"

    @app.get("/")
    def who() -> str:
        return str(session.get("user", "nobody"))

    @app.post("/logout")
    def logout() -> str:
        session.clear()
        return "out"

    @app.post("/visit/<path:meanwhile>")
    def visit(meanwhile: str) -> str:
        session["visits"] = session.get("visits", 0) + 1
        if meanwhile == "logout":  # another request of the same browser ends the session
            kv.delete(f"session/{session.name}")  # type: ignore[attr-defined]
        return str(session["visits"])

    return app


def test_session_is_shared_across_servers_until_logout(kv: shardkv.Store) -> None:
    browser, other = server(kv).test_client(), server(kv).test_client()
    browser.post("/login/Ada")
    cookie = browser.get_cookie("session")
    assert cookie is not None and "Ada" not in cookie.value
    other.set_cookie("session", cookie.value)

    assert other.get("/").text == "Ada"
    assert kv.remaining(f"session/{cookie.value}") == pytest.approx(31 * 86400, abs=60)

    browser.post("/logout")
    assert browser.get_cookie("session") is None
    assert other.get("/").text == "nobody"
    assert list(kv.list("session/")) == []


def test_in_flight_request_does_not_undo_logout(kv: shardkv.Store) -> None:
    browser = server(kv).test_client()
    browser.post("/login/Ada")

    assert browser.post("/visit/nothing").text == "1"
    assert browser.post("/visit/logout").text == "2"

    assert browser.get("/").text == "nobody"


def test_logout_with_a_flashed_message_ends_the_session(kv: shardkv.Store) -> None:
    app = server(kv)
    browser, other_tab = app.test_client(), app.test_client()
    app.add_url_rule("/bye", "bye", lambda: session.clear() or flash("Bye") or "")

    @app.get("/slow")
    def slow() -> str:
        Context().run(browser.get, "/bye")
        session["seen"] = True
        return ""

    browser.post("/login/Ada")
    other_tab.set_cookie("session", browser.get_cookie("session").value)
    other_tab.get("/slow")

    assert browser.get("/").text == other_tab.get("/").text == "nobody"
    assert b"Bye" in kv.get(f"session/{browser.get_cookie('session').value}")


def test_a_request_in_flight_does_not_restore_a_removed_entry(kv: shardkv.Store) -> None:
    """Flask-Login logs out in this way."""
    app = server(kv)
    browser, other_tab = app.test_client(), app.test_client()
    app.add_url_rule("/bye", "bye", lambda: session.pop("user"))

    @app.get("/slow")
    def slow() -> str:
        Context().run(browser.get, "/bye")
        session["visits"] = 7
        return ""

    browser.post("/login/Ada")
    other_tab.set_cookie("session", browser.get_cookie("session").value)
    other_tab.get("/slow")

    assert browser.get("/").text == "nobody"
    assert browser.post("/visit/nothing").text == "8"


def test_a_session_id_from_before_the_login_is_not_logged_in(kv: shardkv.Store) -> None:
    app = server(kv)
    browser, earlier = app.test_client(), app.test_client()
    app.add_url_rule("/enter", "enter", lambda: session.clear() or session.update(user="Ada") or "")
    browser.post("/visit/nothing")
    earlier.set_cookie("session", browser.get_cookie("session").value)

    browser.get("/enter")

    assert (browser.get("/").text, earlier.get("/").text) == ("Ada", "nobody")


def test_login_prevents_session_fixation(kv: shardkv.Store) -> None:
    for chosen in ("x" * 43, "../greeting", "", "x" * 3000):
        browser = server(kv).test_client()
        browser.set_cookie("session", chosen)
        browser.post("/login/Eve")

        cookie = browser.get_cookie("session")
        assert cookie is not None and cookie.value != chosen
        assert browser.get("/").text == "Eve"


@pytest.fixture(scope="module")
def cache(kv: shardkv.Store) -> Any:
    backend = {"BACKEND": "django_cache.StoreCache", "LOCATION": WHERE}
    example("django_cache")._clients[WHERE] = kv  # in place of `shardkv.connect`
    if not settings.configured:
        settings.configure(SECRET_KEY="test")
    others = {
        "other": backend | {"KEY_PREFIX": "other"},
        "custom": backend | {"KEY_PREFIX": "own", "KEY_FUNCTION": lambda key, *_: key[::-1]},
    }
    with override_settings(CACHES={"default": backend, **others}):
        yield caches["default"]


def test_django_cache_round_trips_any_value(cache: Any) -> None:
    values = {"a": 7, "b": True, "c": None, "d": ("x", [1.5]), "e": "7", "f": b"=", "g": -(10**30)}

    cache.set_many(values)

    assert cache.get_many([*values, "none"]) == values
    assert cache.get("c", "default") is None and cache.get("none", "default") == "default"
    assert type(cache.get("b")) is bool
    assert cache.get_or_set("h", lambda: "made") == "made" == cache.get("h")
    assert cache.get("a", version=2) is None


def test_django_cache_incr_keeps_ttl(cache: Any, kv: shardkv.Store) -> None:
    assert cache.add("hits", 1, 100) is True
    assert cache.add("hits", 1, 900) is False

    assert [cache.incr("hits"), cache.incr("hits", 5), cache.decr("hits")] == [2, 7, 6]

    assert kv.remaining("cache/:1:hits") == pytest.approx(100, abs=20)
    with pytest.raises(ValueError, match="absent"):
        cache.incr("absent")
    assert "absent" not in cache


def test_django_cache_timeouts_touch_and_delete(cache: Any, kv: shardkv.Store) -> None:
    cache.set("k", "v")
    assert kv.remaining("cache/:1:k") == pytest.approx(300, abs=20), "Django's default"

    assert cache.touch("k", None) and kv.remaining("cache/:1:k") is None
    assert cache.touch("k", 50) and kv.remaining("cache/:1:k") == pytest.approx(50, abs=20)
    assert [cache.delete("k"), cache.delete("k"), cache.touch("k")] == [True, False, False]
    cache.set("k", "v", timeout=0)
    assert cache.get("k") is None


@pytest.mark.long
def test_django_cache_clear_deletes_only_its_own_keys(cache: Any, kv: shardkv.Store) -> None:
    caches["other"].set("k", "stays")
    kv.put("greeting", "stays")
    cache.set_many({str(number): number for number in range(120)})

    cache.clear()

    assert [row.key for row in kv.list("cache/")] == [b"cache/other:1:k"]
    assert kv.get("greeting") == b"stays"


def test_django_cache_clear_finds_the_keys_of_a_key_function(cache: Any) -> None:
    cache.set("neighbour", "stays")
    caches["custom"].set("key", "goes")

    caches["custom"].clear()

    assert (caches["custom"].get("key"), cache.get("neighbour")) == (None, "stays")


def test_django_cache_reports_misuse_as_other_backends_do(cache: Any) -> None:
    with pytest.warns(CacheKeyWarning):
        cache.set("a key with spaces", 1)
    cache.set("text", "seven")
    with pytest.raises(TypeError, match="'text'"):
        cache.incr("text")


def test_rate_limiter_rejects_until_window_ends(kv: shardkv.Store) -> None:
    now = [600.0]
    limits = {"requests": 2, "seconds": 60, "clock": lambda: now[0]}
    apps = [Flask("site"), Flask("site")]
    for app in apps:
        app.before_request(example("rate_limiter").Limiter(kv, **limits).check)
        app.add_url_rule("/", view_func=lambda: "welcome")
    browsers = [app.test_client() for app in apps]

    now[0] = 645.0
    answers = [browser.get("/") for browser in [*browsers, *browsers]]

    assert [answer.status_code for answer in answers] == [200, 200, 429, 429]
    assert answers[-1].headers["Retry-After"] == "15"
    assert browsers[0].get("/", environ_base={"REMOTE_ADDR": "127.0.0.2"}).status_code == 200
    now[0] = 660.0
    assert browsers[0].get("/").status_code == 200


def test_rate_limiters_with_different_limits_count_separately(kv: shardkv.Store) -> None:
    limiter = partial(example("rate_limiter").Limiter, kv, seconds=60, clock=lambda: 0)
    pages, logins = limiter(requests=100), limiter(requests=2)

    assert [pages.wait("ada") for _ in range(3)] == [0, 0, 0]
    assert [logins.wait("ada") for _ in range(3)] == [0, 0, 60]
