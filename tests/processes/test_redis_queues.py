"""Tests for third-party job queues on two Redis gateways while a real node is killed.

Set `REDIS_JOBS=1000` for a longer run.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from redis.exceptions import NoPermissionError

from tests.support.auth_setup import add_user, protect
from tests.support.processes import Cluster, run, running, wait_for
from tests.support.redis_gateways import gateway, is_served, program, two_gateways

pytestmark = pytest.mark.long
JOBS = int(os.environ.get("REDIS_JOBS", "24"))
WORKERS = {"rq": 2 if JOBS < 100 else 4, "huey": 1, "celery": 1, "lock": 0}
"""The number of worker processes. RQ workers run one job at a time, and the others use threads."""


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, list[str]]]:
    with two_gateways(tmp_path_factory.mktemp("queues")) as started:
        yield started


@pytest.mark.parametrize("name", WORKERS)
def test_no_job_is_lost_while_a_leader_is_killed(
    served: tuple[Cluster, list[str]], tmp_path: Path, name: str
) -> None:
    if name != "lock":
        pytest.importorskip(name, reason="`make long-tools` installs it")
    cluster, (near, far) = served
    done = tmp_path / "done"
    done.touch()
    env = {"JOBS_FILE": str(done), "PYTHONWARNINGS": "ignore"}  # ignore third-party warnings
    jobs = (sys.executable, "-m", "tests.support.redis_jobs")

    async def leader() -> str:
        async with cluster.status_poller() as poller:
            await poller.wait_caught_up()
            return await poller.leader(1 + len(name) // 4 % 2)

    victim = run(leader())
    with ExitStack() as stack:
        workers = [
            stack.enter_context(program(*jobs, "work", name, JOBS_URL=url, **env))
            for url in [near, far, near, far][: WORKERS[name]]
        ]
        asks = stack.enter_context(program(*jobs, "ask", name, str(JOBS), JOBS_URL=far, **env))

        def is_over() -> bool:
            assert all(each.poll() is None for each in workers), "a worker has died"
            return asks.poll() is not None

        wait_for(lambda: len(done.read_text().split()) >= JOBS // 8 or is_over(), "jobs", 300)
        cluster.kill(victim)
        try:
            wait_for(is_over, "all results", 60 + JOBS / 2)
        finally:
            cluster.restart(victim)

    assert asks.returncode == 0
    assert sorted(map(int, done.read_text().split())) == [*range(JOBS)]


def test_a_user_with_a_prefix_has_queues_and_channels_within_it(tmp_path: Path) -> None:
    with running(tmp_path, nodes=1, replicas=1) as cluster:
        protect(cluster)
        token = add_user(cluster, "app", "--write", "app/").read_text().strip()
        with (
            gateway(cluster) as url,
            redis.Redis.from_url(url, password=token, socket_timeout=60) as client,
            client.pubsub() as hears,
        ):
            wait_for(lambda: is_served(client), "the cluster")
            hears.subscribe("app/news")
            hears.psubscribe("app/other*")
            assert [hears.get_message(timeout=60)["data"] for _ in range(2)] == [1, 2]
            for channel in ("app/news", "app/other/7"):
                assert client.publish(channel, channel) == 1
                assert hears.get_message(timeout=60)["data"] == channel.encode()

            items = [b"%d" % at * 20_000 for at in range(4)]
            for key in ("app/queue", "app/{tagged}"):
                client.rpush(key, *items)
                assert [client.blpop([key], 60)[1] for _ in items] == items
            assert client.blpop(["app/queue"], 0.1) is None

            for words in ("PUBLISH news x", "SUBSCRIBE news", "PSUBSCRIBE ap*", "BLPOP queue 1"):
                with pytest.raises(NoPermissionError):
                    client.execute_command(*words.split())
