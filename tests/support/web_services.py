"""One counter service in three web frameworks, and a campaign that runs them with many seeds.

python -m tests.support.web_services 1 2000
"""

import asyncio
import logging
import sys
import time
from contextlib import asynccontextmanager
from functools import partial
from itertools import chain

import django
import flask
import httpx2 as httpx
from django.conf import settings
from django.http import HttpResponse
from django.test import AsyncClient, Client, override_settings
from django.urls import path
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.testclient import TestClient

import shardkv
from tests.support.app_examples import failing_seeds

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
kv = shardkv.connect("production.invalid:7400", lazy=True)
counts = kv.view("count/")


def count(is_atomic):
    """Handle a request, and return its status."""
    try:
        if is_atomic:
            counts.modify("visits", lambda visits: visits + 1, default=0)
        else:
            counts["visits"] = counts.get("visits", 0) + 1
    except TRANSIENT:
        return 503
    return 200


flask_app = flask.Flask(__name__)
flask_app.add_url_rule("/<int:atomic>", "count", lambda atomic: ("", count(atomic)))

if not settings.configured:
    settings.configure(SECRET_KEY="test")
django.setup()
urlpatterns = [path("<int:atomic>", lambda _, atomic: HttpResponse(status=count(atomic)))]


@asynccontextmanager
async def lifespan(app):
    async with shardkv.aio.connect("production.invalid:7400") as app.state.kv:
        yield


api = FastAPI(lifespan=lifespan)


def plain_dependency(atomic: int):
    yield atomic


@api.get("/{atomic}")
def in_worker(tasks: BackgroundTasks, is_atomic=Depends(plain_dependency)):  # noqa: B008
    tasks.add_task(time.sleep, 0.01)
    return Response(status_code=count(is_atomic))


@api.get("/blocking/{atomic}")
async def on_loop(atomic: int):
    return Response(status_code=count(atomic))


@api.get("/async/{atomic}")
async def with_async_client(atomic: int, request: Request):
    view = request.app.state.kv.view("count/")
    try:
        if atomic:
            await view.modify("visits", lambda visits: visits + 1, default=0)
        else:
            await view.put("visits", await view.get("visits", 0) + 1)
    except TRANSIENT:
        return Response(status_code=503)
    return Response()


def in_processes(visit, sim, url):
    return sim.run(*[partial(visit, url)] * 3, restart=True)


def visit_with_lifespan(url, _):
    with TestClient(api) as client:
        return client.get(f"/async{url}").status_code


async def visit_with_httpx(url, _):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://a") as client:
        responses = await asyncio.gather(client.get(url), client.get(f"/blocking{url}"))
    return [response.status_code for response in responses]


async def visit_django_asgi(url, _):
    return (await AsyncClient().get(url)).status_code


def one_server(sim, url):
    with TestClient(api) as client:
        urls = [url, f"/async{url}", f"/blocking{url}"]
        return sim.run(*[lambda _, one=one: client.get(one).status_code for one in urls])


def with_django(visit, sim, url):
    with override_settings(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["testserver"]):
        return in_processes(visit, sim, url)


SERVICES = {
    "Flask": partial(in_processes, lambda url, _: flask_app.test_client().get(url).status_code),
    "Django": partial(with_django, lambda url, _: Client().get(url).status_code),
    "Django, ASGI": partial(with_django, visit_django_asgi),
    "FastAPI": partial(in_processes, lambda url, _: TestClient(api).get(url).status_code),
    "FastAPI, lifespan": partial(in_processes, visit_with_lifespan),
    "FastAPI, httpx": lambda sim, url: [*chain(*in_processes(visit_with_httpx, sim, url))],
    "FastAPI, one server": one_server,
}


def check_service(name, is_atomic, sim):
    statuses = SERVICES[name](sim, f"/{int(is_atomic)}")
    assert set(statuses) <= {200, 503}
    assert statuses.count(200) <= counts.get("visits", 0), "an update was lost"


if __name__ == "__main__":
    logging.disable()
    seeds = range(int(sys.argv[1]), int(sys.argv[2]) + 1)
    for name in sys.argv[3:] or SERVICES:
        alarms = [*failing_seeds(partial(check_service, name, True), seeds)]
        found = [seed for seed, _ in failing_seeds(partial(check_service, name, False), seeds[:10])]
        print(f"{name}: false alarms {[(seed, one.failure) for seed, one in alarms[:5]]}")
        print(f"{name}: of the first ten seeds, {found} find the lost update", flush=True)
