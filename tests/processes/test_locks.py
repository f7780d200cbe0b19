"""Tests for `shardkv lock` on a real cluster, as used from scripts."""

import json
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from labrpc.system.processes import running_processes
from shardkv.cli.supervisor import descendants
from tests.support.platforms import needs_linux
from tests.support.processes import PROGRAM, Cluster, environment, wait_for

pytestmark = pytest.mark.long


def locked(cluster: Cluster, *words: str) -> "subprocess.Popen[str]":
    return subprocess.Popen(
        [*PROGRAM, "lock", *words],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
    )  # fmt: skip


SHARDKV = " ".join(PROGRAM)
COUNT = f"n=$({SHARDKV} get count || echo 0); {SHARDKV} put count $((n + 1))"


def test_increments_under_a_lock_are_not_lost(cluster: Cluster) -> None:
    cluster.cli("put", "count", "0")
    counting = [locked(cluster, "count", "--", "sh", "-c", COUNT) for _ in range(2)]
    for process in counting:
        said = process.communicate(timeout=60)
        assert process.returncode == 0, said

    assert cluster.cli("get", "count").out == b"2"


@pytest.mark.timing
def test_paused_script_cannot_write_after_losing_its_lock(cluster: Cluster) -> None:
    """The lock has passed to the next holder, which has already written."""
    cluster.cli("put", "late", "before")
    script = f"echo begun; while [ ! -e go ]; do sleep 0.1; done; {SHARDKV} put late mine; >tried"
    directory = cluster.directory / "late"
    directory.mkdir()
    with subprocess.Popen(
        [*PROGRAM, "lock", "late", "--ttl", "5", "--", "sh", "-c", script],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)), cwd=directory,
    ) as first:  # fmt: skip
        assert first.stdout is not None and first.stdout.readline() == "begun\n"
        (guard,) = [pid for pid, parent, _ in running_processes() if parent == first.pid]
        # The script's supervisor, and the process that renews the lock.
        for pid in (guard, first.pid):
            os.kill(pid, signal.SIGSTOP)
        with locked(cluster, "late", "--", *PROGRAM, "put", "late", "theirs") as second:
            assert second.wait(60) == 0, second.communicate()
        (directory / "go").touch()
        wait_for((directory / "tried").exists, "the script's end")
        for pid in (guard, first.pid):
            os.kill(pid, signal.SIGCONT)
        out, err = first.communicate(timeout=30)

    assert cluster.cli("get", "late").out == b"theirs"
    assert first.returncode == 1
    assert "no longer held" in err, (out, err)


def test_lock_holder_and_waiters_are_listed(cluster: Cluster) -> None:
    free = cluster.cli("lock", "boss")
    assert (free.status, free.out, free.err) == (1, b"", "shardkv lock: 'boss' is not held\n")
    with locked(cluster, "boss", "--value", "n1", "--", "sleep", "60") as leads:
        wait_for(lambda: cluster.cli("lock", "boss").out.startswith(b"holds\tn1\t"), "a holder")
        with locked(cluster, "boss", "--value", "n2", "--", "true") as waits:
            wait_for(lambda: b"waits\tn2\t" in cluster.cli("lock", "boss").out, "who waits")
            assert cluster.cli("lock").out == b"boss\tn1\t1 waiting\n"
            assert b"\n1 lock held, 1 client waiting\n" in cluster.cli("status").out
            refused = cluster.cli("lock", "boss", "--wait", "0", "--", "true")
            assert refused.status == 1
            assert "n1" in refused.err
            skipped = cluster.cli("lock", "boss", "--wait", "0", "-E", "75", "--", "true")
            assert (skipped.status, skipped.err) == (75, "")
            leads.send_signal(signal.SIGTERM)
            assert leads.wait(20) == 128 + signal.SIGTERM
            assert waits.wait(20) == 0
    assert cluster.cli("lock").out == b""
    assert json.loads(cluster.cli("status", "--json").out)["locks"] == {"held": 0, "waiting": 0}


def test_child_command_options_require_a_double_dash(cluster: Cluster) -> None:
    """Without `--`, shardkv would consume an option that may be meant for the command."""
    taken = cluster.cli("lock", "dashes", "echo", "--timeout", "5")
    assert (taken.status, taken.out) == (2, b"")
    assert "'--timeout'" in taken.err and "put -- before COMMAND" in taken.err
    assert cluster.cli("lock", "dashes", "--", "echo", "--json").out == b"--json\n"
    unknown = cluster.cli("lock", "dashes", "--ttl", "9", "echo", "-n")
    assert unknown.status == 2 and "'-n'" in unknown.err and "put -- before COMMAND" in unknown.err
    mistyped = cluster.cli("watch", "--exist")
    assert mistyped.status == 2 and "before COMMAND" not in mistyped.err
    said = [cluster.cli("lock", "dashes", "--", what) for what in ("no such thing", "/etc/passwd")]
    assert [one.status for one in said] == [127, 126]
    assert "cannot run no such thing: No such file" in said[0].err
    long_path = cluster.cli("lock", "dashes", "--", "directory/" * 40 + "missing")
    assert "directory/missing: No such file" in long_path.err


@pytest.mark.parametrize(("script", "status"), [("exit 7", 7), ("kill -9 $$", 137)])
def test_lock_returns_the_exit_status_of_its_command(
    cluster: Cluster, script: str, status: int
) -> None:
    assert cluster.cli("lock", "status", "--", "sh", "-c", script).status == status


@pytest.mark.parametrize(
    ("number", "status"),
    [
        (signal.SIGTERM, 128 + signal.SIGTERM),
        (signal.SIGINT, -signal.SIGINT),  # otherwise a shell would continue its loop
        (signal.SIGHUP, 128 + signal.SIGHUP),
    ],
)
def test_terminated_waiter_leaves_the_queue(cluster: Cluster, number: int, status: int) -> None:
    """Otherwise its claim would stay for a TTL, and others would wait for a dead process."""
    with locked(cluster, "left", "--", "sleep", "60") as holds:
        wait_for(lambda: b"holds" in cluster.cli("lock", "left").out, "a holder")
        with locked(cluster, "left", "--ttl", "600", "--", "echo", "it ran") as waits:
            wait_for(lambda: b"waits" in cluster.cli("lock", "left").out, "who waits")
            waits.send_signal(number)
            assert waits.communicate(timeout=20) == ("", "")
            assert waits.returncode == status
        assert b"waits" not in cluster.cli("lock", "left").out
        holds.terminate()


def test_lock_under_nohup_ignores_sighup(cluster: Cluster) -> None:
    with subprocess.Popen(
        ["nohup", *PROGRAM, "lock", "nohup", "--", "sh", "-c", "echo begun; sleep 0.5; echo done"],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
    ) as job:  # fmt: skip
        assert job.stdout is not None and job.stdout.readline() == "begun\n"
        job.send_signal(signal.SIGHUP)
        assert job.communicate(timeout=20)[0] == "done\n"
        assert job.returncode == 0


def test_a_command_does_not_outlive_its_lock(cluster: Cluster) -> None:
    """The supervising `shardkv lock` process is killed, as the OOM killer might do."""
    script = "trap 'echo ended; exit' TERM; echo begun; sleep 60 & wait"
    with locked(cluster, "killed", "--ttl", "6", "--", "sh", "-c", script) as job:
        assert job.stdout is not None and job.stdout.readline() == "begun\n"
        job.kill()
        assert job.stdout.readline() == "ended\n"
        assert job.stdout.read() == "", "the command's children must exit with it"


ALL_KINDS = """
timeout 600 sleep 601 & setsid sleep 602 & nohup sleep 603 & (setsid sh -c 'sleep 604 &' &)
sh -c 'trap "" TERM; sleep 605; sleep 606' &
exec timeout 600 sleep 607
"""


@pytest.mark.parametrize(
    "end",
    [signal.SIGKILL, None, signal.SIGTERM, signal.SIGHUP, signal.SIGINT],
    ids=lambda end: "lost" if end is None else end.name,
)
@needs_linux("/proc")
@pytest.mark.timing
def test_all_descendants_exit_before_the_next_holder_runs(
    cluster: Cluster, end: signal.Signals | None
) -> None:
    """This includes orphans, other process groups and sessions, and those ignoring SIGTERM."""
    name = f"all-{end}"
    with locked(cluster, name, "--ttl", "6", "--", "sh", "-c", ALL_KINDS) as job:
        wait_for(lambda: len(descendants(job.pid)) == 10, "five sleepers, and who keeps them")
        came = " ".join(f"/proc/{pid}/stat" for pid in descendants(job.pid))
        if end is None:
            job.send_signal(signal.SIGSTOP)  # stops the lock's renewals
        else:
            job.send_signal(end)
        is_running = f"cat {came} 2>/dev/null | grep -v ') Z '"
        then = cluster.cli("lock", name, "--", "sh", "-c", is_running)
        assert then.out == b"", then
        if end is None:
            job.send_signal(signal.SIGCONT)
        job.communicate(timeout=20)


COUNTS_CTRL_C = """
import signal, time
came = []
signal.signal(signal.SIGINT, lambda *_: came.append(1))
print("begun", flush=True)
while not came: time.sleep(0.01)
time.sleep(0.5)
print("came", len(came), flush=True)
"""


def test_ctrl_c_reaches_a_command_once(cluster: Cluster) -> None:
    """The terminal already delivers the signal, and many programs abort on a second one."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [*PROGRAM, "lock", "terminal", "--", sys.executable, "-c", COUNTS_CTRL_C],
        stdin=theirs, stdout=subprocess.PIPE, text=True, start_new_session=True,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
        preexec_fn=lambda: os.close(os.open(os.ttyname(0), os.O_RDWR)),  # its controlling terminal
    ) as job:  # fmt: skip
        assert job.stdout is not None and job.stdout.readline() == "begun\n"
        os.write(ours, b"\x03")
        assert job.communicate(timeout=20)[0] == "came 1\n"
        assert job.returncode == 0
    os.close(ours)
    os.close(theirs)


def test_a_command_at_a_terminal_may_ask_for_a_password(cluster: Cluster) -> None:
    """This works even if its standard input is not the terminal."""
    ours, theirs = pty.openpty()
    name = os.ttyname(theirs)
    with subprocess.Popen(
        [*PROGRAM, "lock", "password", "--", "sh", "-c", "read word </dev/tty; echo got $word"],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, start_new_session=True,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
        preexec_fn=lambda: os.close(os.open(name, os.O_RDWR)),
    ) as job:  # fmt: skip
        os.write(ours, b"secret\n")
        assert job.communicate(timeout=20)[0] == "got secret\n"
    os.close(ours)
    os.close(theirs)


def test_lock_lost_during_the_command_exits_1(cluster: Cluster) -> None:
    """Another holder may have run at the same time."""
    take = f'env -u SHARDKV_LOCK {SHARDKV} delete "${{SHARDKV_LOCK#*:}}"'
    with locked(cluster, "taken", "--ttl", "600", "--", "sh", "-c", take) as job:
        _, err = job.communicate(timeout=20)
    assert job.returncode == 1
    assert "no longer held" in err


def test_a_write_under_nested_locks_is_fenced_by_both(cluster: Cluster) -> None:
    inner = f"{SHARDKV} lock inner -- {SHARDKV} put nested"
    take = f'env -u SHARDKV_LOCK {SHARDKV} delete "${{SHARDKV_LOCK#*:}}"'
    script = f"trap '' TERM; {inner} early && {take} && {inner} late"
    with locked(cluster, "outer", "--ttl", "600", "--", "sh", "-c", script) as job:
        job.communicate(timeout=30)
    assert job.returncode == 1
    assert cluster.cli("get", "nested").out.strip() == b"early"


PYTHON_JOB = """
import asyncio, sys
from concurrent.futures import ThreadPoolExecutor
import shardkv

def refused(write, *arguments):
    try:
        write(*arguments)
    except shardkv.LockLost:
        return True

async def put(key):
    async with shardkv.aio.connect(lazy=True) as kv:
        await kv.put(key, "1")

with shardkv.connect() as kv, shardkv.connect(sys.argv[1]) as other, ThreadPoolExecutor(1) as pool:
    kv.put("python/early", "1")
    with kv.lock("python inner"):
        pool.submit(kv.get, "python/early").result()  # This starts the pool's only worker.
    with shardkv.outside():
        kv.delete(next(kv.list("{python}/lock/")).key)
    other.put("in another store", "1")
    assert refused(kv.put, "python/put", "1")
    assert refused(kv.put_many, {"python/a": "1", "python/b": "1"})
    assert refused(kv.delete_prefix, "python/")
    assert refused(pool.submit(kv.put, "python/pool", "1").result)
    assert refused(asyncio.run, put("python/asyncio"))
print("all refused")
"""


def test_a_python_program_is_fenced_in_the_cluster_of_the_lock(cluster, tmp_path):
    shardkv.open(tmp_path / "other", shared=True).close()
    command = sys.executable, "-c", PYTHON_JOB, str(tmp_path / "other")
    with locked(cluster, "python", "--ttl", "600", "--", *command) as job:
        out, err = job.communicate(timeout=50)
    shardkv.wait_until_closed(tmp_path / "other")
    assert out == "all refused\n", err
    with shardkv.connect(cluster.endpoints) as kv:
        assert [row.key for row in kv.list("python/")] == [b"python/early"]


def test_a_lock_in_another_store_does_not_fence(cluster: Cluster, tmp_path: Path) -> None:
    shardkv.open(tmp_path / "other", shared=True).close()
    script = f"{SHARDKV} lock --endpoints {tmp_path / 'other'} inner -- {SHARDKV} put elsewhere 1"
    with locked(cluster, "outer", "--", "sh", "-c", script) as job:
        _, err = job.communicate(timeout=30)
    shardkv.wait_until_closed(tmp_path / "other")
    assert job.returncode == 0, err


def test_bulk_deletes_work_while_the_lock_is_held_and_spare_its_claim(cluster: Cluster) -> None:
    keys = [f"{{bulk}}{number:03}" for number in range(300)]
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many(dict.fromkeys([*keys, "bulk-a", "bulk-b", "bulk-c"], "v"), ttl=600)
        with kv.files.open("{bulk}file", "wb") as file:
            file.write(b"x" * 1_100_000)
    script = (
        f"{SHARDKV} delete --prefix '{{bulk}}' && {SHARDKV} delete --start bulk-a --end bulk-b"
        f" && {SHARDKV} delete bulk-a bulk-b --report"
    )

    with locked(cluster, "bulk", "--", "sh", "-c", script) as job:
        out, err = job.communicate(timeout=60)

    assert job.returncode == 0, err
    assert out == "deleted 301 keys\ndeleted 1 key\nabsent\tbulk-a\ndeleted\tbulk-b\n"
    assert cluster.cli("list", "{bulk}").out == cluster.cli("list", "{bulk}/lock/").out == b""
    assert cluster.cli("list", "bulk-").out == b"bulk-c\n"


def test_all_writes_are_fenced_after_the_lock_is_lost(cluster: Cluster) -> None:
    """This covers keys, files of any size, whole directories and TTLs."""
    source = cluster.directory / "source"
    source.mkdir()
    (source / "late-short").write_bytes(b"x")
    (source / "late-long").write_bytes(b"x" * 1_100_000)
    cluster.cli("put", "late-k", "v")
    export = cluster.directory / "export"
    assert cluster.cli("export", "late-", str(export)).status == 0
    cluster.cli("files", "put", str(source / "late-short"), "there-")
    for words in (
        ("put", "late-k", "w"),
        ("append", "late-k", "w"),
        ("add", "late-n"),
        ("delete", "late-k"),
        ("delete", "late-k", "--report"),
        ("delete", "--prefix", "late-"),
        ("delete", "--start", "late-", "--end", "late."),
        ("delete", "--all-keys"),
        ("batch", "late-a", "1", "late-b", "2"),
        ("txn", "--put", "late-a", "1"),
        ("expire", "late-k", "60"),
        ("persist", "late-k"),
        ("files", "put", str(source)),
        ("files", "put", str(source / "late-short")),
        ("files", "rm", "there-late-short"),
        ("import", str(source)),
        ("import", str(export), "--prefix", "late-"),
    ):
        done = cluster.cli(*words, SHARDKV_LOCK="7:{gone}/lock/0")
        assert done.status != 0, words
        assert "no longer held" in done.err, (words, done.err)

    assert cluster.cli("list", "late-").out == b"late-k\n"
    assert cluster.cli("get", "late-k").out == b"v"
    assert cluster.cli("expire", "late-k").out == b"stays\n"
    assert cluster.cli("files", "ls", "there-").out == b"there-late-short\n"
    assert cluster.cli("files", "ls", "late-").out == b""


def test_script_holding_a_lock_can_write_keys_files_and_ttls(cluster: Cluster) -> None:
    source = cluster.directory / "kinds"
    source.mkdir()
    (source / "short").write_bytes(b"x")
    (source / "long").write_bytes(b"x" * 1_100_000)
    script = (
        f"{SHARDKV} import {source} --prefix kinds/ && {SHARDKV} files put {source}/short kinds/f/"
        f" && {SHARDKV} expire kinds/short 60 && {SHARDKV} files rm kinds/f/short"
    )
    with locked(cluster, "kinds", "--", "sh", "-c", script) as job:
        said = job.communicate(timeout=60)
    assert job.returncode == 0, said
    assert cluster.cli("list", "kinds/").out == b"kinds/long\nkinds/short\n"
    assert 50 < float(cluster.cli("expire", "kinds/short").out) <= 60


def test_lease_keeps_its_key_while_the_command_runs(cluster: Cluster) -> None:
    """The lease restores a deleted key, but does not overwrite another client's value."""
    command = [*PROGRAM, "lease", "web/7", "here", "--ttl", "5", "--", "sleep", "60"]
    named = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
    with subprocess.Popen(command, env=named, stderr=subprocess.PIPE, text=True) as serves:
        wait_for(lambda: cluster.cli("get", "web/7").out == b"here", "the key")
        cluster.cli("delete", "web/7")
        wait_for(lambda: cluster.cli("get", "web/7").out == b"here", "the key, again")
        serves.terminate()
        assert serves.wait(20) == 128 + signal.SIGTERM
        assert cluster.cli("get", "web/7").status == 1
    with subprocess.Popen(command, env=named, stderr=subprocess.PIPE, text=True) as serves:
        wait_for(lambda: cluster.cli("get", "web/7").out == b"here", "the key")
        cluster.cli("put", "web/7", "there")
        assert (
            serves.stderr is not None and "taken over by another client" in serves.stderr.readline()
        )
        serves.terminate()
    assert cluster.cli("get", "web/7").out == b"there"


def test_lease_ends_with_its_command_and_returns_its_status(cluster: Cluster) -> None:
    done = cluster.cli("lease", "web/8", "x", "--", "sh", "-c", f"{SHARDKV} get web/8; exit 3")
    assert (done.status, done.out) == (3, b"x")
    assert cluster.cli("get", "web/8").status == 1
    late = cluster.cli("lease", "a", "b", "--", "true", SHARDKV_LOCK="7:{gone}/lock/0")
    assert late.status == 1 and "no longer held" in late.err
