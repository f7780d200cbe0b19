"""Runs the manual's Python programs and inline calls under `shardkv_sim`."""

import re
from contextlib import suppress

import pytest

import shardkv
from simulator.applications.patches import patched
from simulator.applications.simulation import Simulation
from tests.support.app_examples import failing_seeds
from tests.support.processes import ROOT

pytestmark = pytest.mark.long

PAGES = {
    page.name: page.read_text()
    for page in [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
    if page.name != "app-testing.md"  # The fixture's own tests run its examples.
}
NEEDS_SIBLINGS = "hinted-handoff.md"
"""Its example merges what hinted handoff has written, which the fixture does not simulate."""
PROGRAMS = {
    f"{name}-{number}": block.replace("5_000", "50")
    for name, text in PAGES.items()
    for number, block in enumerate(re.findall(r"(?ms)^```python\n(.*?)^```$", text), 1)
    if "connect(" in block and "def test_" not in block and name != NEEDS_SIBLINGS
}
INLINE = {
    call
    for text in PAGES.values()
    for call in re.findall(r"`((?:kv|held)\.[\w.]+\([^`]*\))`", text)
    if not re.search(r"\.\.\.|compact|hot|interrupts", call)  # placeholders, or not simulated
}


def run_without_faults(function):
    """Return the keys that have a TTL after `function` has run as a process."""
    sim, expiring = Simulation(), []

    def test():
        sim.run(function)
        expiring.extend(row.key for row in sim.kv.list() if sim.kv.remaining(row.key) is not None)

    with patched():
        if (failure := sim.play(test, 1, {}).failure) is not None:
            raise failure
    return expiring


def check_under_faults(function, seeds):
    """Check that only the client's errors occur, and that no fault makes a key permanent."""
    expiring = run_without_faults(function)

    def process(kv):
        with suppress(shardkv.ShardKVError, AssertionError):  # An example assumes no fault.
            function(kv)

    def test(sim):
        sim.run(process)
        for key in expiring:
            value, _, remaining = sim.kv.get_with_ttl(key)
            assert value is None or remaining is not None, f"{key} never expires"

    assert [(seed, outcome.failure) for seed, outcome in failing_seeds(test, seeds)] == []


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_works_and_survives_faults(name, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # Some programs write files.
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "simulated.invalid:7400")  # as the fixture does
    check_under_faults(lambda _: exec(PROGRAMS[name], {"__name__": __name__}), range(10))


def test_the_check_finds_a_counter_that_gets_its_ttl_in_a_second_call():
    def count(kv):
        if kv.add("calls", ttl=shardkv.KEEP) == 1:
            kv.expire("calls", 60)

    with pytest.raises(AssertionError, match="never expires"):
        check_under_faults(count, range(20))


@pytest.mark.parametrize("call", sorted(INLINE))
def test_an_inline_call_works_and_survives_faults(call):
    def process(kv):
        names = {"kv": kv, "key": "key", "keys": ["key"], "n": 1, "ttl": 60, "name": "name"}
        names |= {"prefix": "k/", "codec": "text", "function": lambda t: t.put("key", "2")}
        names |= {"checks": [], "writes": [shardkv.Add("key", 1)], "version": kv.put("key", "1")}
        with kv.files.open("file", "wb") as file:
            file.write(b"data")
        with kv.lock("held") as held:
            eval(call.replace("files.delete(key", "files.delete('file'"), {**names, "held": held})

    if "kv.expire" in call:  # Its TTL comes from a second call by design.
        assert run_without_faults(process) == [b"key"]
    else:
        check_under_faults(process, range(3))
