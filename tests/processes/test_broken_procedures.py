"""Tests that follow the manual's maintenance procedures while one thing is broken.

The procedure must stop and say why. An operator who overlooks that must not get to stop the next
node, and after a repair, the failed command must succeed. Every shard stays writable throughout.

The commands come from the manual, with its substitutions for a cluster from `shardkv up`. The
timeout of `ctl` is shortened.
"""

import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import pytest

from shardkv.common.version import __version__
from tests.support.console_blocks import Command, commands_of, matches
from tests.support.operator_shell import OLD_RELEASE, OperatorShell, client_port
from tests.support.processes import ROOT, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

Steps = dict[str, Command]
Action = str | Callable[[OperatorShell], object]
"""A command line or a function that breaks or repairs something."""
OLD = "env PYTHONPATH=old "
SECRET_EDITS = {
    "accept": "umask 077 && openssl rand -hex 32 > new.secret && cp data/n1/node.secret old.secret"
    " && for n in data/n*/; do cp new.secret $n/node.secret.accepted; done",
    "swap": "for n in data/n*/; do"
    " cp old.secret $n/node.secret.accepted && cp new.secret $n/node.secret; done",
    "revoke": "rm data/n*/node.secret.accepted old.secret new.secret",
}
"""What each step of the manual's rotation does to the files, on one machine."""


def blocks(page: str, heading: str) -> list[list[Command]]:
    section = (ROOT / "docs" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [list(commands_of(text)) for text in re.findall(r"(?s)```console\n(.*?)```", section)]


def on_one_machine(command: Command) -> list[Command]:
    """Apply the table of substitutions at the top of the operations page."""
    page = (ROOT / "docs" / "operations.md").read_text()
    local = dict(re.findall(r"(?m)^\| `(.+?)` \| `(.+?)`", page))
    if "add-node.sh" in command.line:
        start = Command("ssh n4 systemctl start shardkv", ())
        return [Command(local[command.line], command.prints), *on_one_machine(start)]
    line = command.line.replace("disable --now", "stop")
    if remote := re.search(r"ssh (n\d) (.*)", line):
        line = line.replace(remote[0], local[f"ssh n1 {remote[2]}"].replace("n1", remote[1]))
    return [Command(line, command.prints)]


def operation(heading: str, *names: str) -> Steps:
    (commands,) = blocks("operations.md", heading)
    steps = [step for command in commands for step in on_one_machine(command)]
    return dict(zip(names, steps, strict=True))


def restart() -> Steps:
    return {
        f"{name} {node}": Command(line.replace("n1", node), prints)
        for node in ("n1", "n2", "n3")
        for name, (line, prints) in operation("Rolling restart", "stop", "start", "check").items()
    }


def upgrade() -> Steps:
    introduction = (ROOT / "docs" / "upgrading.md").read_text().split("\n## ")[0]
    backup, status = re.findall(r"`(shardkv .*?)`", introduction)
    return {
        "backup": Command(OLD + backup, ("...",)),
        **restart(),
        "versions": Command(status, ("...", f"...nodes, version {__version__}...", "...")),
    }


def rotation() -> Steps:
    steps: Steps = {}
    found = blocks("security.md", "Rotating the node secret")
    for (phase, edit), commands in zip(SECRET_EDITS.items(), found, strict=True):
        steps[phase] = Command(edit, ())
        steps[f"{phase}: check"] = commands[-1]
    return steps


def replacement() -> Steps:
    return operation("Replace a dead node", "init", "start", "replace", "check")


def drain() -> Steps:
    return operation("Drain and decommission a node", "drain", "forget", "check")


class Fault(NamedTuple):
    """Something that goes wrong, the pattern by which a command reports it, and its repair."""

    name: str
    reason: str
    cause: Sequence[Action]
    repair: Sequence[Action] = ()
    halfway: bool = False  # Strike once the step has started a membership change.


def kill(node: str) -> Action:
    return lambda shell: shell.nodes[node].kill()


def send(node: str, number: signal.Signals) -> Action:
    return lambda shell: shell.nodes[node].process.send_signal(number)


def reboot(node: str, version: str = "") -> list[Action]:
    line = f"{version}shardkv node --data data/{node}"
    return [kill(node), lambda shell: shell.start_node(line)]


def down(node: str) -> Fault:
    return Fault(f"{node} is down", node, [kill(node)], reboot(node))


def dies_halfway(node: str) -> Fault:
    return down(node)._replace(name=f"{node} dies halfway", halfway=True)


def hangs(node: str) -> Fault:
    return Fault(f"{node} hangs", node, [send(node, signal.SIGSTOP)], [send(node, signal.SIGCONT)])


def edited(node: str, name: str, file: str, edit: str) -> Fault:
    path = f"data/{node}/{file}"
    repair = [f"mv original {path}", *reboot(node)]
    return Fault(f"{node} {name}", node, [f"cp {path} original && {edit} {path}"], repair)


def does_not_start(node: str) -> Fault:
    return edited(node, "does not start", "node.yaml", "echo 'misspelled: 1' >>")


def wrong_secret(node: str, file: str = "node.secret") -> Fault:
    return edited(node, f"has a wrong {file}", file, "openssl rand -hex 32 >")


def wrong_address(node: str, setting: str) -> Fault:
    edit = f"sed -i -e '/^{setting}:/s/127.0.0.1/127.0.0.9/' -e '$a listen_host: 127.0.0.1'"
    return edited(node, f"has a wrong {setting} address", "node.yaml", edit)


def blocked(node: str) -> Fault:
    ports = f"{client_port(node) + 1}, {client_port(node) + 5}"
    chain = f"type filter hook input priority 0; tcp dport {{ {ports} }} drop;"
    rules = f"nft 'table ip test {{ chain test {{ {chain} }}; }}'"
    return Fault(f"{node} has blocked peer ports", node, [rules], ["nft delete table ip test"])


def while_leading(node: str, fault: Fault) -> Fault:
    transfers = [f"shardkv ctl transfer {gid} {node}" for gid in range(3)]
    return fault._replace(name=f"the leader {fault.name}", cause=[*transfers, *fault.cause])


def empty(node: str) -> Fault:
    init = f"shardkv init --data data/{node} --node {node} --join 127.0.0.1:7420"
    return Fault(f"{node} is empty", node, [f"rm -r data/{node}/*"], [init, *reboot(node)])


def old_version(node: str) -> Fault:
    repair = [*reboot(node), "shardkv ctl wait"]
    return Fault(f"{node} stays old", f"{node} .*{OLD_RELEASE}", reboot(node, OLD), repair)


def then_stays_old(node: str, fault: Fault) -> Fault:
    name = f"{fault.name} and stays old"
    return fault._replace(name=name, cause=[*fault.cause, *reboot(node, OLD)])


KILLED = Fault("the command is killed", "", [lambda shell: shell.jobs[-1].kill()], halfway=True)
TWO_REPLICAS = Fault(
    "a group has two replicas",
    "too few replicas.*group 1",
    ["shardkv ctl remove-replica 1 n3 --few-copies"],
    ["shardkv ctl add-replica 1 n3"],
)
NO_BACKUP = Fault(
    "the path is taken", "not a directory", ["touch before-upgrade"], ["rm before-upgrade"]
)
CORDONED = Fault(
    "n3 is cordoned", "cordoned", ["shardkv ctl cordon n3"], ["shardkv ctl uncordon n3"]
)
# The repairs of a rotation need no restart.
WRONG_SECRET = wrong_secret("n1")._replace(repair=["mv original data/n1/node.secret"])
MISSED_BOTH = Fault(
    "n3 lacks the new secret",
    "n3",
    ["rm data/n3/*.accepted && cp old.secret data/n3/node.secret"],
    ["cp data/n1/node.secret* data/n3"],
)
MISSED_SWAP = Fault(
    "n3 keeps the old secret",
    "n1|n3",
    ["cp new.secret data/n3/node.secret.accepted && cp old.secret data/n3/node.secret"],
    ["cp data/n1/node.secret data/n3"],
)


class Case(NamedTuple):
    """A fault that strikes before step `first`. The procedure must stop at step `last`.

    After a fault that strikes halfway through `first`, it may stop at any step up to `last`.
    """

    procedure: Callable[[], Steps]
    fault: Fault
    first: str
    last: str


CASES = (
    Case(restart, down("n2"), "stop n1", "stop n1"),
    Case(restart, hangs("n3"), "stop n1", "stop n1"),
    Case(restart, blocked("n3"), "stop n1", "stop n1"),
    Case(restart, while_leading("n2", blocked("n2")), "stop n1", "stop n1"),
    Case(restart, TWO_REPLICAS, "stop n1", "stop n1"),
    Case(restart, does_not_start("n1"), "start n1", "check n1"),
    Case(restart, wrong_secret("n1"), "start n1", "check n1"),
    Case(restart, blocked("n1"), "start n1", "check n1"),
    Case(restart, wrong_address("n1", "peer"), "start n1", "check n1"),
    Case(restart, wrong_address("n1", "client"), "start n1", "check n1"),
    Case(restart, empty("n1"), "start n1", "check n1"),
    Case(restart, down("n1"), "stop n2", "stop n2"),
    Case(upgrade, NO_BACKUP, "backup", "backup"),
    Case(upgrade, blocked("n3"), "stop n1", "stop n1"),
    Case(upgrade, while_leading("n2", blocked("n2")), "stop n1", "stop n1"),
    Case(upgrade, wrong_secret("n1"), "start n1", "check n1"),
    Case(upgrade, then_stays_old("n2", wrong_secret("n2")), "start n2", "check n2"),
    Case(upgrade, old_version("n3"), "start n3", "versions"),
    Case(rotation, WRONG_SECRET, "accept: check", "accept: check"),
    Case(rotation, MISSED_BOTH, "swap: check", "swap: check"),
    Case(rotation, MISSED_SWAP, "swap: check", "revoke: check"),
    Case(replacement, does_not_start("n4"), "start", "replace"),
    Case(replacement, wrong_secret("n4"), "start", "replace"),
    Case(replacement, blocked("n4"), "start", "replace"),
    Case(replacement, wrong_address("n4", "peer"), "start", "replace"),
    Case(replacement, dies_halfway("n4"), "replace", "check"),
    Case(replacement, KILLED, "replace", "replace"),
    Case(drain, down("n3"), "drain", "drain"),
    Case(drain, CORDONED, "drain", "drain"),
    Case(drain, blocked("n3"), "drain", "drain"),
    Case(drain, dies_halfway("n3"), "drain", "check"),
    Case(drain, KILLED, "drain", "drain"),
    Case(drain, Fault("n4 is restarted", "still running", [*reboot("n4"), "shardkv ctl wait"],
                      [kill("n4")]), "forget", "forget"),
)  # fmt: skip


def perform(shell: OperatorShell, actions: Sequence[Action]) -> None:
    for action in actions:
        if isinstance(action, str):
            shell.run(action)
        else:
            action(shell)


def attempt(
    shell: OperatorShell, command: Command, timeout: str = "30", halfway: Sequence[Action] = ()
) -> str | None:
    """Run a step. Return None if it went as the manual says, and otherwise its output."""
    if command.line.endswith("&"):
        shell.start_node(command.line.rstrip("& "))
        return None
    job = shell.begin(command.line, CTL_TIMEOUT=timeout)
    if halfway:
        wait_for(lambda: "membership change" in job.output() or job.has_exited(), "a change")
        perform(shell, halfway)
    succeeded = job.wait() == 0 and matches(command.prints, job.output().splitlines())
    assert "Traceback" not in job.output()
    shell.check_writable()
    return None if succeeded else job.output()


def follow(shell: OperatorShell, commands: Sequence[Command]) -> None:
    for command in commands:
        assert attempt(shell, command) is None, command.line


def stops(shell: OperatorShell, command: Command, reason: str, halfway: Sequence[Action]) -> bool:
    """Return whether a step fails for this reason. On a busy machine, it may need more time."""
    for timeout in ("2", "6", "20"):
        output = attempt(shell, command, timeout, halfway)
        if output is None:
            return False
        error = output.splitlines()[-1:] if " ctl " in command.line else [output]
        if re.search(reason, "".join(error)):
            sys.stdout.write(f"$ {command.line}\n{''.join(error)}\n")
            return True
        halfway = ()
    raise AssertionError(f"`{command.line}` failed without mentioning {reason!r}")


@pytest.fixture(scope="module")
def reusable() -> Iterator[list[OperatorShell]]:
    """The cluster of the last rolling restart, if its test passed and so left it healthy."""
    shells: list[OperatorShell] = []
    yield shells
    for shell in shells:
        shell.close()


@pytest.fixture
def shell(
    procedure: Callable[[], Steps],
    reusable: list[OperatorShell],
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[OperatorShell]:
    if reusable and procedure is not restart:
        reusable.pop().close()
    shell = reusable.pop() if reusable else OperatorShell(tmp_path_factory.mktemp("procedure"))
    try:
        if not shell.nodes:
            shell.start_cluster(4 if procedure is drain else 3, old=procedure is upgrade)
        if procedure is replacement:
            perform(shell, [kill("n2"), "rm -r data/n2"])
        yield shell
    finally:
        sys.stderr.write(shell.transcript())
        if shell not in reusable:
            shell.close()


@pytest.mark.parametrize(
    ("procedure", "case"),
    [
        pytest.param(
            case.procedure,
            case,
            id=f"{case.procedure.__name__}, {case.first}: {case.fault.name}",
        )
        for case in CASES
    ],
)
def test_a_broken_procedure_stops_before_an_outage(
    procedure: Callable[[], Steps], case: Case, shell: OperatorShell, reusable: list[OperatorShell]
) -> None:
    names, commands = zip(*procedure().items(), strict=True)
    first, last, fault = names.index(case.first), names.index(case.last), case.fault
    follow(shell, commands[:first])

    perform(shell, () if fault.halfway else fault.cause)
    for at in range(first, last + 1):
        halfway = fault.cause if fault.halfway and at == first else ()
        if at < last and not fault.halfway:
            follow(shell, [commands[at]])
        elif stops(shell, commands[at], fault.reason, halfway):
            break
    else:
        pytest.fail("the procedure did not stop")

    if "ctl wait" in commands[at].line:
        running = shell.running()
        for next_stop in [command for command in commands[at + 1 :] if "kill" in command.line][:1]:
            assert attempt(shell, next_stop, "1") is not None
        assert shell.running() == running

    perform(shell, fault.repair)
    end = next((n for n in range(last, len(names)) if "check" in names[n]), last)
    follow(shell, commands[at : end + 1])
    if procedure is restart:
        reusable.append(shell)


@pytest.mark.parametrize("procedure", [rotation])
def test_a_rotation_revokes_the_old_secret_without_an_outage(
    procedure: Callable[[], Steps], shell: OperatorShell
) -> None:
    status = "env -u SHARDKV_TOKEN_FILE SHARDKV_NODE_SECRET_FILE=previous shardkv status"
    shell.run(f"cp data/n1/node.secret previous && {status}")

    follow(shell, list(procedure().values()))

    assert "failed to authenticate" in shell.run(f"! {status}")


@pytest.mark.parametrize("procedure", [restart])
def test_wait_finds_a_node_that_returns_at_another_address(
    procedure: Callable[[], Steps], shell: OperatorShell
) -> None:
    steps = procedure()
    follow(shell, [steps["stop n1"]])
    waiting = shell.begin(steps["check n1"].line)
    wait_for(lambda: "waiting" in waiting.output(), "a reason to wait")

    shell.run(r"sed -i -E '/^(client|peer|http):/s/:740/:750/' data/n1/node.yaml")
    follow(shell, [steps["start n1"]])

    assert waiting.wait() == 0
    follow(shell, [steps["stop n2"]])


@pytest.mark.parametrize("procedure", [restart])
def test_status_names_a_wrong_node_secret(
    procedure: Callable[[], Steps], shell: OperatorShell
) -> None:
    steps = procedure()
    follow(shell, [steps["stop n1"]])
    perform(shell, wrong_secret("n1").cause)
    follow(shell, [steps["start n1"]])

    wait_for(lambda: "give it the node secret" in shell.run("! shardkv status --json"), "advice")
