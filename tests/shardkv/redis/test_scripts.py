"""Tests for Lua scripts: their capabilities, their sandbox and scripts that never terminate."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest
from redis import asyncio as redis
from redis.exceptions import LockNotOwnedError, NoScriptError, ResponseError

from shardkv import aio
from shardkv.redis import scripts
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.listener import serving
from tests.support.platforms import needs_linux
from tests.support.ports import free_port
from tests.support.processes import PROGRAM, Cluster, environment
from tests.support.redis_keys import Keys, format_reply
from tests.support.redis_scenarios import no_rows
from tests.support.redis_wire import is_error, real_server, wired


def evaluated(store: Keys, script: str, *args: str, keys: int = 0) -> str:
    return format_reply(store.ask(b"EVAL", script.encode(), b"%d" % keys, *map(str.encode, args)))


async def run_script(user: scripts.Scripts) -> None:
    await user.run([Call("eval", [b"return 1", b"0"], 0)], {}, 0.0, {}, no_rows)


@pytest.mark.parametrize(
    ("script", "answer"),
    [
        ("return {1, 2.9, 'x', false, true, {2}}", '[1, 2, "x", (nil), 1, [2]]'),
        ("return redis.status_reply('FINE')", "FINE"),
        ("return redis.call('GET', 'none') == false and 'false'", '"false"'),
        ("redis.call('HSET', 'h', 'a', 1) return redis.call('HGETALL', 'h')", '["a", "1"]'),
        ("return redis.pcall('INCR', 'text').err", '"ERR value is not an integer or out of range"'),
        ("return cjson.encode({1, {a = cjson.null}, 'ä\"'})", '"[1,{"a":null},"ä\\""]"'),
        ('return cjson.decode(\'{"a": [1, 2.5, "\\\\u00e4"]}\').a', '[1, 2, "ä"]'),
        ("return {cmsgpack.unpack(cmsgpack.pack({1, 'a'}, 5))}", '[[1, "a"], 5]'),
        ("return struct.unpack('>I2c0', struct.pack('>I2c0', 3, 'abc'))", '"abc"'),
        ("return {bit.band(-1, 255), bit.bnot(0), bit.lshift(1, 31)}", "[255, -1, -2147483648]"),
        ("return 'no: ' .. select(2, pcall(redis.call, 'LLEN', 'text')):sub(1, 5)", '"no: WRONG"'),
        ("return select(2, pcall(error, {7}))", "[7]"),
        ("return select('#', pcall(function() return 1, nil, 3, nil end))", "5"),
        ("return bit.bxor('1', 3)", "2"),
        ("return type(select(2, pcall(cjson.decode, false)))", '"string"'),
        ("return {cmsgpack.unpack_limit(cmsgpack.pack(7, 8, 9), 2)}", "[2, 7, 8]"),
        ("return {map = {[{1}] = {big_number = '12'}}}", '[[1], "12"]'),
        ("redis.call('SELECT', 2) return redis.call('EXISTS', 'text')", "0"),
        ("return {KEYS[1], ARGV[1], #KEYS, #ARGV}", '["k", "v", 1, 1]'),
    ],
)
def test_scripts_can_access_keys_and_standard_libraries(script: str, answer: str) -> None:
    store = Keys()
    store.ask(b"SET", b"text", b"x")

    assert evaluated(store, script, "k", "v", keys=1) == answer


MANY = "local a = {} for i = 1, 7999 do a[i] = i end "
A_SET = "redis.call('SADD', 's', 'b', 'c', 'a') "
AS_IN_REDIS = [
    (MANY + "return redis.call('RPUSH', 'l', unpack(a))", "7999"),
    (MANY + "return bit.bor(unpack(a))", "8191"),
    (A_SET + "return redis.call('SORT', 's', 'BY', 'nosort')", '["a", "b", "c"]'),
    (A_SET + "return redis.call('SORT_RO', 's', 'BY', 'x', 'DESC')", '["c", "b", "a"]'),
    ("return redis.pcall('ECHO', 'a', 'b').err:sub(1, 24)", '"ERR Wrong number of args"'),
    ("return redis.pcall('PING', 'a', 'b').err:sub(1, 24)", '"ERR wrong number of argu"'),
    ("return redis.pcall('TIME', 'a').err:sub(1, 24)", '"ERR Wrong number of args"'),
    ("return cjson.decode('\"a\\tb\"')", '"a\tb"'),
    ("return cjson.decode(' [0x10, +1, 01, 2e1, {}] ')", "[16, 1, 1, 20, []]"),
    (r"""return cjson.decode([["\ud83d\ude00\/\\u0041"]])""", '"😀/\\u0041"'),
    (r"""return {pcall(cjson.decode, [["\ud800"]]) or 0}""", "[0]"),
    (
        "return select(2, pcall(cjson.decode, '[1,]')):match('Expected.*')",
        '"Expected value but found T_ARR_END at character 4"',
    ),
    ("return {pcall(cjson.encode, {[true] = 1}) or 0}", "[0]"),
    ("return {[true] = 5, 7}", "[7]"),
    ("return {struct.unpack('>di', struct.pack('>di', '2', ' 0x10 '))}", "[2, 16, 13]"),
    ("return {pcall(struct.pack, 'i', '1_0') or 0}", "[0]"),
    ("return {struct.unpack('c1c0', '2abc')}", '["ab", 4]'),
    ("return {bit.tohex('255', '2'), bit.bnot(1, 2)}", '["ff", -2]'),
    ("return {#cmsgpack.pack(1.5), #cmsgpack.pack(0.1)}", "[5, 9]"),
    ("return {pcall(cmsgpack.unpack, '\\146\\1') or 0}", "[0]"),
    ("return {cmsgpack.unpack_one('\\1\\2', '1')}", "[-1, 2]"),
    ("return redis.sha1hex(0.1) == redis.sha1hex('0.1')", "1"),
    (
        "\nerror('no')",
        "ERR user_script:2: no script: e80c8b796e6a40d9d85ecad344f6e07d4da115b6, "
        "on @user_script:2.",
    ),
]


@pytest.mark.parametrize(("script", "answer"), AS_IN_REDIS)
def test_arguments_are_coerced_and_checked_as_in_redis(script: str, answer: str) -> None:
    assert evaluated(Keys(), script) == answer


def test_sandbox_exposes_no_escape_route() -> None:
    """Neither the Python functions that scripts can call nor their errors expose Python."""
    seen = evaluated(Keys(), "local r = {} for n in pairs(_G) do r[#r + 1] = n end return r")

    assert set(seen[2:-2].split('", "')) == {
        "_G", "_VERSION", "ARGV", "KEYS", "assert", "bit", "cjson", "cmsgpack", "collectgarbage",
        "coroutine", "error", "gcinfo", "getmetatable",
        "ipairs", "load", "loadstring", "math", "next", "os",
        "pairs", "pcall", "rawequal", "rawget", "rawset", "redis", "select", "setmetatable",
        "string", "struct", "table", "tonumber", "tostring", "type", "unpack", "xpcall",
    }  # fmt: skip
    assert evaluated(Keys(), "local r = {} for n in pairs(os) do r[#r + 1] = n end return r") == (
        '["clock"]'
    )
    for attempt in (
        "return redis.call.__globals__",
        "return loadstring(string.char(27) .. 'Lua')()",
        "return select(2, pcall(redis.call, 'HGET')).__class__.__name__",
        "return redis.call('RESTORE', 'k', 0, 'x')",
        "return getmetatable(_G).__index",
    ):
        assert evaluated(Keys(), attempt).startswith("ERR"), attempt
    assert evaluated(Keys(), "\x1bLua").startswith("ERR Error compiling")


def test_failed_script_keeps_its_earlier_writes_as_in_redis() -> None:
    store = Keys()
    answer = evaluated(store, "redis.call('SET', 'a', 1) redis.call('LPUSH', 'a', 1)")

    assert answer.startswith("WRONGTYPE ") and store.ask(b"GET", b"a") == b"1"
    with_flag = "#!lua flags=no-writes\nredis.call('SET', 'a', 2)"
    assert "not allowed from read-only scripts" in evaluated(store, with_flag)


def test_each_script_run_gets_its_own_random_seed() -> None:
    """Rate limiters use random numbers as set members, which must be distinct."""
    drawn = {evaluated(Keys(now), "return math.random(1e9)") for now in (1.0, 2.0, 3.0)}

    assert len(drawn) == 3


def test_worker_is_killed_if_its_client_cancels_during_startup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    start, started = asyncio.create_subprocess_exec, []

    async def noted(*words: Any, **more: Any) -> Any:
        started.append(await start(*words, **more))
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        return started[0]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", noted)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run_script(scripts.Scripts()))

    assert started[0].returncode is not None


@pytest.mark.retryable
@pytest.mark.long
def test_script_that_reads_unbounded_keys_is_aborted(tmp_path: Path) -> None:
    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=4) as kv,
            serving(kv, "127.0.0.1", 0) as at,
            wired(at.port) as wire,
        ):
            for key in (
                "table.concat(redis.call('TIME'))",
                "redis.call('XADD', 'events', '*', 'a', 1)",
                "math.random()",
            ):
                assert await wire.ask("EVAL", f"return redis.call('INCR', {key})", "0") == 1
            endless = (
                "for n = 0, 1e9, 1000 do local keys = {} for i = 1, 1000 do keys[i] = n + i end "
                "redis.call('MGET', unpack(keys)) end"
            )
            assert is_error(await wire.ask("EVAL", endless, "0"), "ERR transaction too large")

    asyncio.run(use())


@pytest.mark.retryable
@pytest.mark.long
def test_scripts_list_keys(tmp_path: Path) -> None:
    scanning = """
        local cursor, count = '0', 0
        repeat
            local page = redis.call('SCAN', cursor, 'MATCH', 'a*')
            cursor, count = page[1], count + redis.call('DEL', 'none', unpack(page[2]))
        until cursor == '0'
        return {count, redis.call('DBSIZE'), redis.pcall('KEYS').err}
    """

    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=4) as kv,
            serving(kv, "127.0.0.1", 0) as at,
            wired(at.port) as wire,
        ):
            await kv.put_many({"b": "x", **{f"a{n}": "x" for n in range(300)}})
            wrong = b"ERR Wrong number of args calling Redis command from script"
            assert await wire.ask("EVAL", scanning, "0") == [300, 1, wrong]
            rest = "return {redis.call('KEYS', '*'), redis.call('RANDOMKEY')}"
            at_once = [("RENAME", "b", "c"), ("EVAL", rest, "0")]
            assert (await wire.ask_all(at_once))[1] == [[b"c"], b"c"]
            assert is_error(await wire.ask("EVAL", "return redis.call('FLUSHDB')", "0"))

    asyncio.run(use())


@pytest.mark.parametrize("missing", ["lupa", "lupa.lua51"])
def test_without_lua_the_error_says_what_to_install(
    missing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, missing, None)

    with pytest.raises(ErrorReply, match="pip install lupa"):
        asyncio.run(run_script(scripts.Scripts()))


@pytest.mark.parametrize(
    ("arguments", "answer"),
    [
        ("{1, 2, 3}", "[1, 2, 3]"),
        ("{1, 2, 3}, 2", "[2, 3]"),
        ("{1, 2, 3}, nil, 2", "[1, 2]"),
        ("{1, 2, 3}, '2', 2.9", "[2]"),
        ("{[-1] = 7, [0] = 8}, -1, 0", "[7, 8]"),
        ("{1, 2, 3}, 3, 1", "[]"),
        ("{}", "[]"),
    ],
)
def test_unpack_returns_the_range(arguments: str, answer: str) -> None:
    assert evaluated(Keys(), f"return {{unpack({arguments})}}") == answer


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("{}, 1, 10000", "too many results to unpack"),
        ("{}, 1, 1e12", "too many results to unpack"),
        ("{}, '-1e12', 1", "too many results to unpack"),
        ("{}, 1, math.huge", "too many results to unpack"),
        ("{}, 1e12, 1e12", "index out of range in unpack"),
        ("{}, math.huge, math.huge", "index out of range in unpack"),
        ("{}, 0/0", "bad argument #2 to 'unpack' (number expected, got nan)"),
        ("{}, 1, {}", "bad argument #3 to 'unpack' (number expected, got table)"),
        ("'text'", "bad argument #1 to 'unpack' (table expected, got string)"),
    ],
)
def test_unpack_refuses_arguments_out_of_range(arguments: str, error: str) -> None:
    answer = evaluated(Keys(), f"return {{unpack({arguments})}}")

    assert answer.startswith(f"ERR user_script:1: {error}")


def test_unpack_takes_as_many_items_as_job_queues_pass() -> None:
    assert evaluated(Keys(), "return select('#', unpack({}, 1, 7900))") == "7900"


@pytest.mark.long
def test_redis_gives_the_expected_replies(tmp_path: Path) -> None:
    async def compare(port: int) -> None:
        async with wired(port) as wire:
            for script, answer in AS_IN_REDIS:
                found = await wire.ask("EVAL", script, "0")
                assert (found.value if is_error(found) else format_reply(found)) == answer

    with real_server(tmp_path) as port:
        asyncio.run(compare(port))


def test_a_worker_that_cannot_start_gives_an_error_with_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))

    with pytest.raises(ErrorReply, match="cannot start a script worker: No such file"):
        asyncio.run(run_script(scripts.Scripts()))


@needs_linux("libseccomp")
def test_scripts_are_refused_where_the_sandbox_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "libseccomp.so.2").touch()
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))

    with pytest.raises(ErrorReply, match=r"need a sandbox.*install the system's libseccomp"):
        asyncio.run(run_script(scripts.Scripts()))
    assert "need a sandbox" in caplog.text


@needs_linux("/proc")
@pytest.mark.retryable
def test_a_worker_is_confined_and_inherits_no_descriptor_or_secret(
    processes: list[asyncio.subprocess.Process], monkeypatch: pytest.MonkeyPatch
) -> None:
    def inspect(worker: Path) -> None:
        assert "Seccomp:\t2" in (worker / "status").read_text()
        assert len([*(worker / "task").iterdir()]) == 1
        assert b"canary" not in (worker / "environ").read_bytes()
        files = [os.readlink(each) for each in (worker / "fd").iterdir()]
        assert len(files) == 3 and os.readlink("/proc/self/fd/2") not in files

    async def use() -> None:
        user = scripts.Scripts()
        await run_script(user)
        try:
            inspect(Path(f"/proc/{processes[0].pid}"))
        finally:
            await user.close()

    monkeypatch.setenv("SHARDKV_TOKEN", "canary")
    asyncio.run(use())


def test_loadstring_names_its_chunk() -> None:
    failing = "return select(2, pcall(loadstring('error([[no]])'{})))"

    assert evaluated(Keys(), failing.format(", '=mine'")) == '"mine:1: no"'
    assert "error([[no]])" in evaluated(Keys(), failing.format(""))


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.subprocess.Process]:
    """The script processes that were started, in order."""
    start, started = asyncio.create_subprocess_exec, []

    async def noted(*words: Any, **more: Any) -> Any:
        started.append(await start(*words, **more))
        return started[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", noted)
    return started


@pytest.mark.long
@pytest.mark.retryable
def test_a_process_serves_one_user_and_idle_processes_are_bounded(
    processes: list[asyncio.subprocess.Process], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scripts, "IDLE_MAX", 2)

    def running() -> list[bool]:
        return [process.returncode is None for process in processes]

    async def use() -> None:
        pool = scripts.ScriptWorkerPool()
        first, second, third = (scripts.Scripts(pool) for _ in range(3))
        try:
            for user in (first, second, first):
                await run_script(user)
            assert running() == [True, True]
            await run_script(third)
            assert running() == [True, False, True]
            await first.close()
            assert running() == [False, False, True]
            in_flight = asyncio.ensure_future(run_script(third))
            await asyncio.sleep(0)
            await third.close()
            await in_flight
            assert running() == [False, False, False]
        finally:
            await pool.close()

    asyncio.run(use())


@pytest.mark.retryable
def test_a_gateway_without_scripts_refuses_them_and_serves_the_rest(
    tmp_path: Path, processes: list[asyncio.subprocess.Process]
) -> None:
    commands = [
        ("EVAL", "return 1", "0"),
        ("EVAL_RO", "return 1", "0"),
        ("EVALSHA", "0" * 40, "0"),
        ("EVALSHA_RO", "0" * 40, "0"),
        ("SCRIPT", "LOAD", "return 1"),
    ]

    async def use() -> None:
        async with (
            aio.open(tmp_path / "store", shards=4) as kv,
            serving(kv, "127.0.0.1", 0, scripts=False) as at,
            wired(at.port) as wire,
        ):
            *error, pushed = await wire.ask_all([*commands, ("RPUSH", "list", "x")])
            assert [one.value for one in error] == [f"ERR {scripts.DISABLED}"] * len(commands)
            assert pushed == 1
            together = [("MULTI",), ("SET", "a", "1"), commands[0], ("EXEC",)]
            assert "--no-scripts" in (await wire.ask_all(together))[-1].value
            assert await wire.ask("EXISTS", "a") == 0

    asyncio.run(use())
    assert processes == []


@pytest.mark.long
def test_the_flag_turns_scripts_off_and_the_log_says_so(tmp_path: Path) -> None:
    cluster, port = Cluster(tmp_path, nodes=1, replicas=1), free_port()

    async def evaluate() -> Any:
        async with wired(port) as wire:
            return await wire.ask("EVAL", "return 1", "0")

    try:
        cluster.start()
        words = [*PROGRAM, "redis", "--no-scripts", "--listen", f"127.0.0.1:{port}"]
        env = environment(SHARDKV_ENDPOINTS=cluster.endpoints[0])
        with subprocess.Popen(words, stdout=PIPE, stderr=PIPE, env=env, text=True) as gateway:
            try:
                assert gateway.stdout and gateway.stdout.readline().startswith("redis://")
                answer = asyncio.run(evaluate())
            finally:
                gateway.terminate()
            assert "scripts are disabled" in gateway.communicate()[1]
    finally:
        cluster.close()

    assert is_error(answer, "ERR scripts are disabled")


@pytest.mark.retryable
@pytest.mark.long
def test_eval_works_from_redis_py_and_an_endless_script_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def use() -> None:
        async with aio.open(tmp_path / "store", shards=4) as kv, serving(kv, "127.0.0.1", 0) as at:
            client: Any = redis.Redis(port=at.port, socket_timeout=None)
            async with client.lock("lock", timeout=10):
                with pytest.raises(LockNotOwnedError):
                    await client.lock("lock", timeout=10, thread_local=False).do_release("other")
            assert await client.get("lock") is None

            with pytest.raises(NoScriptError):
                await client.evalsha("0" * 40, 0)
            sha = await client.script_load("return redis.call('INCRBY', KEYS[1], ARGV[1])")
            assert await client.evalsha(sha, 1, "n", 5) == 5
            assert await client.script_exists(sha, "0" * 40) == [True, False]
            moved = "return redis.call('RENAME', ARGV[1], 'm')"  # Neither key is declared.
            assert await client.eval(moved, 0, "n") == b"OK" and await client.get("m") == b"5"

            monkeypatch.setattr(scripts, "SECONDS_MAX", 0.5)
            loop = "redis.call('SET', 'm', 6) while true do pcall(function() end) end"
            with pytest.raises(ResponseError, match="exceeded the time limit"):
                await client.eval(loop, 0)
            assert await client.get("m") == b"5"
            monkeypatch.undo()
            counts = [client.eval("return redis.call('INCR', 'm')", 1, "m") for _ in range(30)]
            assert sorted(await asyncio.gather(*counts)) == [*range(6, 36)]
            await client.aclose()

    asyncio.run(use())
