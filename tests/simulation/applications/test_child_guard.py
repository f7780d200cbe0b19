"""Tests that the child processes of a simulated test cannot connect to a real store."""

import os
import socket
import subprocess

import pytest

import shardkv
from shardkv.client.simulation_hooks import CHILD_VARIABLE

PRINT_VARIABLES = ["/bin/sh", "-c", f'printf %s "${CHILD_VARIABLE},$COLOR"']


@pytest.mark.shardkv_sim(seeds=1)
def test_a_child_is_marked_whatever_its_environment(shardkv_sim, monkeypatch):
    monkeypatch.setenv("COLOR", "red")
    own = {"COLOR": "blue"}

    def start_children(kv=None):
        options = [{}, {"env": None}, {"env": {}}, {"env": own}]
        return [subprocess.check_output(PRINT_VARIABLES, text=True, **each) for each in options]

    expected = ["1,red", "1,red", "1,", "1,blue"]
    assert start_children() == expected
    assert shardkv_sim.run(start_children)[0] == expected
    assert own == {"COLOR": "blue"}
    assert CHILD_VARIABLE in os.environ  # `os.system` does not use `subprocess`.


def test_a_marked_process_connects_to_neither_an_address_nor_a_directory(tmp_path, monkeypatch):
    monkeypatch.setenv(CHILD_VARIABLE, "1")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        for endpoint in (f"127.0.0.1:{listener.getsockname()[1]}", tmp_path):
            with pytest.raises(shardkv.InvalidArgument, match="child process of a shardkv_sim"):
                shardkv.connect(endpoint).close()
