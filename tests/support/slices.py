"""The long tests that each check runs.

A slice maps the start of a case's ID to a step: one in so many of those cases runs, or none if the
step is 0. The longest match counts. A directory whose tests are cheap has a small step.
"""

SCENARIOS = [
    f"tests/processes/{case}"
    for case in (
        "test_readme.py::test_common_operations_commands_work",
        "test_readme.py::test_lab_commands_run",
        "test_kills.py::test_repeated_leader_kills_under_load_lose_no_write",
        "test_up.py::test_a_node_joins_with_a_group_and_the_first_group_leaves",
        "test_canary.py::test_the_first_operator_protects_a_running_cluster[1-True]",
        "test_credential_rotation.py::test_no_request_fails_during_a_renewal_and_a_rotation[True]",
        "test_backup.py::test_a_cluster_is_backed_up_under_load_and_restored",
        "test_continuous_backup.py::test_a_prefix_delete_is_found_and_undone",
        "test_rolling_upgrade.py::test_a_rolling_upgrade_under_load_keeps_all_data_and_settings",
        "test_shared_store.py::test_no_write_is_lost_or_repeated_while_clients_and_nodes_die[1-2]",
        "test_shared_memory.py::test_no_get_is_stale_while_nodes_and_readers_are_killed_or_paused",
        "test_fenced_writes.py",
    )
]
"""The main jobs of an operator and of a program, on real processes."""

FLOODS = [
    "tests/overload/test_every_request.py::"
    f"test_a_flood_harms_no_other_client_and_ends_with_its_own[{kind}]"
    for kind in (
        *("http GET /kv", "http GET /count", "http POST /delete", "http POST /txn large/"),
        *("grpc Count", "grpc DeleteRange", "grpc Transact large/", "redis keys", "redis mget"),
        *("rpc list.page count", "rpc kv", "rpc kv.8 small/", "rpc news", "rpc keep.2"),
        *("index append", "index transaction"),
    )
]
"""One case for each mechanism of admission control."""

EVERY_COMMIT = [
    *SCENARIOS,
    *FLOODS,
    "tests/formats/",
    "tests/file_operations/test_file_operations.py::test_common_operations",
    "tests/platforms/test_rules.py",
    "tests/simulation/test_cost.py",
    "tests/simulation/test_cluster.py::test_seed_reproduces_the_same_run_in_any_process",
    "tests/shardkv/client/scopes/test_every_method.py::test_no_call_leaves_a_trace",
    "tests/test_slices.py",
]

PROCEDURES = [
    f"tests/processes/test_{name}.py"
    for name in (
        "documented_procedures",
        "readme",
        "deploy_then_protect",
        "promotion",
        "pytest_plugin",
    )
]
"""The tests that follow the manual."""

OWN_SUITES = [
    "tests/combined/",
    "tests/depth/",
    "tests/deploy/test_chart.py",
    "tests/deploy/test_compose.py",
    "tests/formats/test_bindings.py",
    "tests/programs/",
]
"""These need the whole machine or an environment of their own (`tools/checks/suites.py`)."""

STEPS = {
    "tests/": (60, 10),
    "tests/bench/": (0, 0),  # These need PostgreSQL and an idle machine.
    "tests/file_operations/": (120, 20),
    "tests/labrpc/": (8, 2),
    "tests/labs/": (120, 10),
    "tests/overload/": (200, 20),
    "tests/processes/": (360, 4),
    "tests/restarts/": (120, 10),
    "tests/robustness/": (120, 20),
    "tests/scorecard/": (120, 10),
    "tests/shardctrler/": (4, 1),
    "tests/shardkv/": (50, 10),
    "tests/shardkv/cluster/": (10, 2),
    "tests/shardkv/datadir/": (10, 2),
    "tests/shardkv/records/": (10, 5),
    "tests/simulation/": (160, 20),
    "tests/test_manual_examples.py": (15, 1),
    # One case of these takes minutes.
    "tests/processes/test_blocking_faults.py": (0, 4),
    "tests/shardkv/client/scopes/test_write_options.py::test_every_combination": (0, 10),
    **dict.fromkeys(EVERY_COMMIT, (1, 1)),
    **dict.fromkeys(PROCEDURES, (360, 1)),
    **dict.fromkeys(OWN_SUITES, (0, 0)),
}
"""The steps of the gate and of the release check. The second divides the first."""

SLICES = {
    "gate": {prefix: gate for prefix, (gate, _) in STEPS.items()},
    "release": {prefix: release for prefix, (_, release) in STEPS.items()},
    "soak": {"tests/": 1, **dict.fromkeys(OWN_SUITES, 0)},
}
