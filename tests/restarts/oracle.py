"""Checks that green means that a restart is safe, and that red comes with advice that works.

The oracle does not know which damage is harmless. It acts only on what the product prints.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from tests.restarts import inventory
from tests.restarts.cases import Case, Target
from tests.restarts.cluster import Node, SecureCluster
from tests.restarts.damage import Damage
from tests.restarts.ledger import Ledger
from tests.support.processes import wait_for
from tests.support.timeouts import Stopwatch

DIAGNOSIS_SECONDS: Final = 12
FINDING_SEPARATOR: Final = re.compile(r"\n|; (?=do not restart |n\d cannot |group \d )")
RECREATE_ADVICE: Final = re.compile(r"(?i)move .*directory aside")
RESTART_ADVICE: Final = "restart this node anyway"
UNDO_ADVICE: Final = re.compile(
    r"(?i)[.;:,] (so )?(restore|correct|install|put it back|allow new|check .*(secret|tls_ca))\b"
)


class Oracle:
    """Runs cases on one cluster. A case that passes leaves the cluster healthy."""

    def __init__(self, cluster: SecureCluster) -> None:
        self.cluster = cluster
        self._ledger = Ledger(cluster)

    def populate(self, node: Node, kinds: tuple[str, ...]) -> None:
        """Make a node create these kinds of files."""
        batch_kinds = tuple(kind for kind in kinds if kind in inventory.BATCH_FILES)
        kinds = tuple(kind for kind in kinds if kind not in batch_kinds)
        self._ledger.write(node)
        if inventory.absent_kinds(node.data, kinds):
            self.cluster.run("ctl", "compact", node.name)
            self._ledger.write(node)
        if inventory.absent_kinds(node.data, kinds):
            self.cluster.restart(node)
            self._ledger.write(node)
        wait_for(lambda: not inventory.absent_kinds(node.data, kinds), f"the files {kinds}")
        if batch_kinds:
            for _ in range(2):  # The first large batch only prompts the format marker.
                self._ledger.write_batch(node)
                self.cluster.run("ctl", "compact", node.name)
            wait_for(partial(self._write_batch_files, node, batch_kinds), "the batch files")

    def _write_batch_files(self, node: Node, kinds: tuple[str, ...]) -> bool:
        """Write a batch, and return whether the node has these kinds of files."""
        self._ledger.write_batch(node)
        return not inventory.absent_kinds(node.data, kinds)

    def check(self, case: Case) -> None:
        cluster = self.cluster
        # Only the first node has `founder`.
        first, second, witness = cluster.nodes
        victim = first if "founder" in case.kinds else second
        affected = cluster.nodes if case.target is Target.ALL else [victim]
        self.populate(victim, case.kinds)
        leader = witness if case.target is Target.FOLLOWER else victim
        cluster.make_leader(leader)
        # This also gives each node a recent green result, which it must not reuse.
        cluster.wait_until_healthy()

        damages = [fault(cluster, node) for node in affected for fault in case.faults]
        # Use the leader, which others may not reach now, unless damaged storage may stop it.
        is_storage_intact = all(damage.undo is not None for damage in damages)
        self._ledger.write(leader if is_storage_intact else witness)
        unreported = self._follow_advice_until_green(damages)
        self._ledger.write(witness)

        if unreported:
            # The nodes stop together, so that none can recover its data from another's memory.
            cluster.restart(*affected)
            cluster.wait_until_healthy()
        for node in affected:
            self._ledger.write(node)
            self._ledger.verify(node)
        if "founder" in case.kinds:
            (first.data / "founder").write_bytes(b"")  # For the next case; no node re-creates it.
        for damage in unreported:
            if damage.undo is not None:
                damage.undo()

    def _follow_advice_until_green(self, damages: list[Damage]) -> list[Damage]:
        """Return once `ctl wait --redundant` succeeds, with the damage that is still in place."""
        remaining = list(damages)
        watch, seconds = Stopwatch(), 1
        while remaining:
            result = self.cluster.cli("ctl", "wait", "--redundant", "--timeout", str(seconds))
            if result.status == 0:
                return remaining
            repairs = {
                damage: repair
                for damage in remaining
                if (repair := self._advised_repair(damage, result.err))
            }
            assert repairs or watch.seconds() < DIAGNOSIS_SECONDS, (
                f"`ctl wait` fails without the cause ({remaining[0].cause}) or without advice "
                f"that an operator can follow:\n{result.err}"
            )
            self._check_readiness()
            for damage, repair in repairs.items():
                repair()
                remaining.remove(damage)
            seconds = min(2 * seconds, 4)
        self.cluster.wait_until_healthy()
        return []

    def _advised_repair(self, damage: Damage, report: str) -> Callable[[], None] | None:
        """Return the action advised by a line that names both the node and the cause."""
        node = damage.node
        if not node.is_running():
            assert damage.undo is None, f"{node.name} has exited, although its data is intact"
            if node.name not in report:
                return None
            # `ctl wait` cannot ask this node, so the cause must be in the node's own output.
            last_output = node.output.read_text()
            self.cluster.start(node)
            wait_for(lambda: not node.is_running() or self.cluster.is_ready(node), "the startup")
            report = last_output + node.output.read_text()
            print(f"{node.name} had exited, and was started again: {report}")
            assert re.search(damage.cause, report), f"{node.name} exited without naming the cause"
        last_resort = None
        for line in FINDING_SEPARATOR.split(report):
            if re.search(rf"\b{node.name}\b", line) and re.search(damage.cause, line):
                if damage.undo is not None and UNDO_ADVICE.search(line):
                    return damage.undo
                if RECREATE_ADVICE.search(line):
                    return partial(self._recreate, node, with_backup="take a backup" in line)
                if RESTART_ADVICE in line:
                    last_resort = partial(self._restart_or_recreate, node, report)
        return last_resort

    def _restart_or_recreate(self, node: Node, report: str) -> None:
        """The log may share the damaged file through a hard link, and then has its own advice."""
        if RECREATE_ADVICE.search(report):
            self._recreate(node, with_backup="take a backup" in report)
        else:
            self.cluster.restart(node)

    def _recreate(self, node: Node, *, with_backup: bool) -> None:
        if with_backup:
            self.cluster.run(
                "backup", str(self.cluster.directory / f"backup-{self._ledger.rounds}")
            )
        self.cluster.recreate(node)

    def _check_readiness(self) -> None:
        """Check that a finding takes no node out of service that still serves."""
        for node in self.cluster.nodes:
            if not self.cluster.is_ready(node):
                wait_for(partial(self._is_ready_or_fails, node), f"{node.name} being ready", 5)

    def _is_ready_or_fails(self, node: Node) -> bool:
        if self.cluster.is_ready(node):
            return True
        if self.cluster.request(node, "PUT", "/kv/probe", b"")[0] != 204:
            return True
        return any(one["role"] == "stopped" for one in self.cluster.replicas(node).values())
