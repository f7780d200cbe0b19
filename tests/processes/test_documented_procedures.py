"""Tests that run the procedures in the documentation exactly as written.

A section that contains `<!-- tried: cluster ... -->` gets its own cluster, which `shardkv up`
creates with the given flags in the `data` subdirectory of the working directory. `SHARDKV_...` sets
a setting on every node, and `needs` names a program without which the section is skipped. A section
that contains `<!-- tried: goes on -->` runs after the previous section, on the same cluster.

The ```console blocks run in order. A line that starts with `$ ` is a shell command, and a trailing
backslash continues it on the next line. The lines that follow are the expected output on either
stream. In the output, `...` matches any text within a line, or any number of lines if it is on a
line by itself. A ```python block is a program that must exit successfully. Other actions are
specified in comments:

- `<!-- tried: directory needs=... -->` replaces `cluster` if the section starts its own.
- `<!-- tried: growth off -->` keeps the layout that the section's output depends on.
- `<!-- tried: lose n2 -->` simulates the loss of the node's machine and disk.
- `<!-- tried: run COMMAND -->` creates the situation that the procedure starts from.
- `<!-- tried: soon -->` retries the next command until it prints the expected output.
- `<!-- tried: file app.py -->` saves the next program under that name instead of running it.
- `<!-- tried: interrupt uvicorn -->` presses Ctrl-C in that background command.

A section with `<!-- tried: production -->` runs on the systemd deployment instead, with TLS and
users; see `tests/support/production.py`.

A command that ends with `&` runs in the background, and `export` applies to all later commands. The
pages use the default ports, and the tests substitute their own.
"""

import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.console_blocks import Command, matches
from tests.support.documented_procedures import Act, Program, Reader, sections, steps_of
from tests.support.production import DATA_SURVIVED, PRODUCTION, Workstation

pytestmark = pytest.mark.long


@pytest.mark.timeout(240)
@pytest.mark.parametrize("heading", list(sections()))
def test_documented_procedure_works_as_written(heading: str, tmp_path: Path) -> None:
    reader = Workstation(tmp_path) if PRODUCTION in sections()[heading] else Reader(tmp_path)
    try:
        for step in sections()[heading]:
            reader.follow(step)
        if isinstance(reader, Workstation):
            reader.follow(DATA_SURVIVED)
    except BaseException:
        if reader.cluster is not None and reader.cluster.nodes:
            sys.stderr.write(reader.cluster.logs() + "\n")
        raise
    finally:
        reader.close()


@pytest.mark.timeout(240)
def test_a_continuous_backup_survives_a_rotation_of_the_ca(tmp_path: Path) -> None:
    deploy, *rotation = sections()["Rotating certificates"]
    with closing(Workstation(tmp_path)) as operator:
        operator.follow(deploy)
        operator.run("shardkv user add backups --backup --token backups.token")
        backup = operator.start(
            "shardkv backup history --follow --every 1 --token-file backups.token 2> follow.log"
        )
        operator.run("until grep -qs point follow.log; do sleep 1; done")

        for step in rotation:
            operator.follow(step)
        # No connection that was opened under the old CA survives this.
        operator.run(
            "for n in n1 n2 n3; do ssh $n 'systemctl stop shardkv && systemctl start shardkv'; done"
        )
        operator.run("shardkv ctl wait --timeout 50 && shardkv put after rotation")
        backup.terminate()

        assert backup.wait(60) == 0, (tmp_path / "follow.log").read_text()
        operator.run("shardkv backup extract history newest")
        operator.run("shardkv export after - --from newest | grep rotation")


def test_documented_procedures_are_found() -> None:
    """Each procedure has its expected output, and a `goes on` section joins the previous one."""
    procedures = sections()

    assert {"Replace a dead node", "Replication factor", "Rolling restart"} <= set(procedures)
    assert {"I lost the cluster", "Read consistency"} <= set(procedures)
    assert all(
        any(isinstance(step, Command | Program) for step in steps) for steps in procedures.values()
    )


def test_page_is_parsed_into_steps() -> None:
    page = """## A
<!-- tried: cluster nodes=3 -->
```console
$ one \\
    two
1

$ three &
```
```python
print()
```
```
$ not tried
```
<!-- tried: soon -->
"""

    assert list(steps_of(page)) == [
        Act(("cluster", "nodes=3")),
        Command("one     two", ("1", "")),
        Command("three &", ()),
        Program("print()\n"),
        Act(("soon",)),
    ]


@pytest.mark.parametrize(
    ("prints", "said", "same"),
    [
        (("a ... c",), ["a b c"], True),
        (("a ... c",), ["a b d"], False),
        (("...", "b"), ["x", "y", "b"], True),
        (("a", "..."), ["a"], True),
        (("a",), ["a", "b"], False),
        ((), [], True),
        ((), ["a"], False),
    ],
)
def test_output_is_matched_against_the_documented_lines(
    prints: tuple[str, ...], said: list[str], same: bool
) -> None:
    assert matches(prints, said) is same
