"""Checks that the manual names the versions of the programs that the tests install."""

import json
import re

from tests.support.processes import ROOT

PACKAGES = {
    "Celery": "celery",
    "RQ": "rq",
    "huey": "huey",
    "Django Channels": "channels",
    "channels-redis": "channels-redis",
    "redis-py": "redis",
    "BullMQ": "bullmq",
    "ioredis": "ioredis",
}


def test_the_manual_names_the_pinned_versions() -> None:
    pins = dict(re.findall(r"(?m)^(\S+)==(\S+)", (ROOT / "constraints.txt").read_text()))
    pins |= json.loads((ROOT / "tests/programs/bullmq/package.json").read_text())["dependencies"]
    page = " ".join((ROOT / "docs/redis.md").read_text().split())

    for name, package in PACKAGES.items():
        assert f"{name} {pins[package]}" in page, f"update the version of {name} in docs/redis.md"
