"""A link shortener: a small Flask application that keeps all of its state in typed views.

    shardkv up                                     # in one terminal
    flask --app docs/examples/link_shortener run   # in another, from the same directory

    curl localhost:5000/links -d name=raft -d url=https://raft.github.io
    curl -i localhost:5000/go/raft
    curl localhost:5000/links

Any number of servers can run it at once. A test passes `shardkv.open(":memory:")` to `create_app`.
"""

import re
from datetime import timedelta
from typing import TypedDict

from flask import Flask, abort, redirect, request
from flask.typing import ResponseReturnValue

import shardkv

LINKS_PER_MINUTE = 10
PAGE_SIZE = 50
NAME = re.compile(r"[\w-]{1,64}")
URL = re.compile(r"https?://\S{1,2000}")


class Link(TypedDict):
    url: str
    visits: int


def create_app(kv: shardkv.Store | None = None) -> Flask:
    app = Flask(__name__)
    kv = kv or shardkv.connect()
    links: shardkv.View[Link] = kv.view("link/", ttl=timedelta(days=30))
    attempts: shardkv.View[int] = kv.view("attempts/", ttl=timedelta(minutes=1))

    @app.post("/links")
    def create() -> ResponseReturnValue:
        # `modify` keeps the expiration time, so the count starts again after a minute.
        count = attempts.modify(request.remote_addr or "local", lambda n: n + 1, default=0)
        if count > LINKS_PER_MINUTE:
            abort(429)
        name, url = request.form["name"], request.form["url"]
        if not NAME.fullmatch(name) or not URL.fullmatch(url):
            abort(400, "send a short name and an HTTP URL")
        if not links.put_if_absent(name, {"url": url, "visits": 0}):
            abort(409, "this name is taken")
        return {"path": f"/go/{name}"}, 201

    @app.get("/links")
    def page() -> ResponseReturnValue:
        found = list(links.scan(start=request.args.get("start"), limit=PAGE_SIZE + 1))
        following = found[PAGE_SIZE][0] if len(found) > PAGE_SIZE else None
        return {"links": dict(found[:PAGE_SIZE]), "next": following}

    @app.get("/go/<name>")
    def visit(name: str) -> ResponseReturnValue:
        try:
            link = links.modify(name, lambda link: {**link, "visits": link["visits"] + 1})
        except KeyError:
            abort(404)
        return redirect(link["url"])

    @app.delete("/links/<name>")
    def remove(name: str) -> ResponseReturnValue:
        return "", 204 if links.delete(name) else 404

    @app.errorhandler(shardkv.KeyTooLong)
    def name_too_long(error: shardkv.KeyTooLong) -> ResponseReturnValue:
        return "the name is too long", 414

    @app.errorhandler(shardkv.Unavailable)
    @app.errorhandler(shardkv.OutcomeUnknown)
    def store_unavailable(error: shardkv.ShardKVError) -> ResponseReturnValue:
        return "the store did not respond; try again later", 503

    return app
