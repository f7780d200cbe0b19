"""Follows the manual's procedure for growing an embedded store into a cluster."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from tests.support.certs import Authority
from tests.support.documented_procedures import Act, Reader, steps_of
from tests.support.processes import ROOT, Cluster

HEADING = "\n## Growing an embedded store into a cluster\n"


@contextmanager
def separate_machines(cluster: Cluster) -> Iterator[dict[str, Reader]]:
    """Shells with their own certificates, in directories too far apart to share a node secret."""
    authority = Authority(cluster.directory / "ca")
    hosts = {f"n{number}": f"IP:127.0.0.{number}" for number in (1, 2, 3)}
    with ExitStack() as stack:
        found = {}
        for name, host in (hosts | {"client": "client"}).items():
            home = cluster.directory / name / "home"
            home.mkdir(parents=True)
            files = authority.sign(name, [host])
            shutil.copy(files.ca, home / "ca.crt")
            shutil.copy(files.certificate, home / "tls.crt")
            shutil.copy(files.key, home / "tls.key")
            if name in hosts:
                (home / "node-secret").write_text("5e" * 32)
            found[name] = stack.enter_context(closing(Reader(home)))
            found[name].cluster = Cluster(home)
            found[name].cluster.base_port = cluster.base_port
        yield found


def follow_procedure(machines: dict[str, Reader]) -> None:
    """Run each command on its machine. The store must already be in `./store` on the first."""
    section = (ROOT / "docs/deployment.md").read_text().split(HEADING)[1].split("\n## ")[0]
    current: list[Reader] = []
    for step in steps_of(section.replace("10.0.0.", "127.0.0.")):
        if isinstance(step, Act) and step.words[0] == "on":
            current = [machines[name] for name in step.words[1:]]
        else:
            for machine in current:
                machine.follow(step)
