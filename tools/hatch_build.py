"""Optional build hook that compiles the hot path with mypyc.

    HATCH_BUILD_HOOK_ENABLE_CUSTOM=1 pip install '.[fast]'    # needs a C compiler; about 2 minutes

The wheel still contains all sources, and the remaining modules are interpreted. Without this hook,
all modules are interpreted. See `docs/optimizations.md` for the difference in performance.

The build runs in a temporary directory, because a compiled module left in the source tree would
shadow its source file even after that file changed.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

COMPILED = (
    "raft/host/background.py",
    "raft/host/deadlines.py",
    "raft/host/envelope.py",
    "raft/host/frames.py",
    "raft/host/batcher.py",
    "raft/host/group_commit.py",
    "raft/host/host.py",
    "raft/host/quiescence.py",
    "raft/host/read_barriers.py",
    "raft/host/replica.py",
    "raft/host/rsm.py",
    "raft/host/sender.py",
    "raft/host/sessions.py",
    "raft/host/snapshot_stream.py",
    "raft/host/snapshot_transfers.py",
    "raft/host/staleness.py",
    "raft/host/tracing.py",
    "raft/core/codec.py",
    "raft/core/config.py",
    "raft/core/disk_wait.py",
    "raft/core/election.py",
    "raft/core/entry_cache.py",
    "raft/core/status.py",
    "raft/core/failover.py",
    "raft/core/leader.py",
    "raft/core/leases.py",
    "raft/core/log.py",
    "raft/core/membership.py",
    "raft/core/messages.py",
    "raft/core/election_timeout.py",
    "raft/core/progress.py",
    "raft/core/quorum.py",
    "raft/core/raft.py",
    "raft/core/reads.py",
    "raft/core/ready.py",
    "raft/core/replication.py",
    "raft/core/snapshots.py",
    "raft/core/state.py",
    "raft/errors.py",
    "raft/histogram.py",
    "raft/types.py",
    "raft/disk/data_store.py",
    "raft/disk/group_log.py",
    "raft/disk/range_heads.py",
    "raft/disk/leveldb.py",
    "raft/disk/leveldb_batches.py",
    "raft/disk/leveldb_failure.py",
    "raft/disk/leveldb_point_reads.py",
    "raft/disk/leveldb_reclaim.py",
    "raft/disk/leveldb_rows.py",
    "raft/disk/leveldb_views.py",
    "raft/disk/leveldb_writers.py",
    "raft/disk/log_store.py",
    "raft/disk/overlay.py",
    "raft/disk/preallocation.py",
    "raft/disk/promise.py",
    "raft/disk/records.py",
    "raft/disk/state_rows.py",
    "raft/disk/state_snapshots.py",
    "raft/disk/worker.py",
    "raft/disk/write_buffer.py",
    "labrpc/transport.py",
    "labrpc/grpc/client/channel.py",
    "labrpc/grpc/client/client.py",
    "labrpc/grpc/direct/direct.py",
    "labrpc/grpc/server/server_stream.py",
    "labrpc/grpc/client/dialer.py",
    "labrpc/grpc/transport.py",
    "labrpc/grpc/server/in_flight.py",
    "shardctrler/client.py",
    "shardctrler/codec.py",
    "shardctrler/commands.py",
    "shardctrler/machine.py",
    "shardctrler/server.py",
    "shardctrler/types.py",
    "shardkv/client/engine/arguments.py",
    "shardkv/client/engine/cluster_view.py",
    "shardkv/client/txn/coordinator.py",
    "shardkv/client/engine/deliveries.py",
    "shardkv/client/txn/key_queues.py",
    "shardkv/client/txn/large.py",
    "shardkv/client/engine/leader_link.py",
    "shardkv/client/engine/link.py",
    "shardkv/client/engine/operation.py",
    "shardkv/client/engine/operations.py",
    "shardkv/client/engine/read_session.py",
    "shardkv/client/engine/redirects.py",
    "shardkv/client/engine/replica_link.py",
    "shardkv/client/engine/shared_state.py",
    "shardkv/client/engine/ttl_operations.py",
    "shardkv/client/txn/snapshots.py",
    "shardkv/client/txn/transaction.py",
    "shardkv/client/txn/transaction_link.py",
    "shardkv/client/txn/transaction_runner.py",
    "shardkv/client/txn/transactions.py",
    "labrpc/backoff.py",
    "shardkv/common/routing.py",
    "shardkv/common/types.py",
    "shardkv/group/statemachine/batches.py",
    "shardkv/group/statemachine/change_log.py",
    "shardkv/group/statemachine/chunks.py",
    "shardkv/group/statemachine/epochs.py",
    "shardkv/group/statemachine/execution.py",
    "shardkv/group/statemachine/idempotency.py",
    "shardkv/group/statemachine/idle_notes.py",
    "shardkv/group/statemachine/key_history.py",
    "shardkv/group/statemachine/ttl.py",
    "shardkv/group/statemachine/ttl_commands.py",
    "shardkv/group/statemachine/old_rules.py",
    "shardkv/group/statemachine/ownership.py",
    "shardkv/group/statemachine/two_phase_commit.py",
    "shardkv/group/statemachine/rows.py",
    "shardkv/group/statemachine/shard.py",
    "shardkv/group/statemachine/range_delete.py",
    "shardkv/group/statemachine/store_machine.py",
    "shardkv/group/statemachine/transaction_table.py",
    "shardkv/group/statemachine/transactions.py",
    "shardkv/group/statemachine/transitions.py",
    "shardkv/protocol/command_codec.py",
    "shardkv/protocol/commands.py",
    "shardkv/protocol/fields.py",
    "shardkv/protocol/kv.py",
    "shardkv/protocol/list_pages.py",
    "shardkv/protocol/causal_tokens.py",
    "shardkv/protocol/migration.py",
    "shardkv/protocol/write_codec.py",
    "shardkv/group/server/admission/lost_writes.py",
    "shardkv/group/server/admission/proposal_filter.py",
    "shardkv/group/server/admission/weights.py",
    "shardkv/group/server/directory_keeper.py",
    "shardkv/group/server/directory_pages.py",
    "shardkv/group/statemachine/key_directory.py",
    "shardkv/group/server/config_feed.py",
    "shardkv/group/server/group.py",
    "shardkv/group/server/group_machine.py",
    "shardkv/group/server/incoming_shards.py",
    "shardkv/group/server/key_expiry.py",
    "shardkv/group/server/shard_clocks.py",
    "shardkv/group/server/leader_task.py",
    "shardkv/group/server/feature_levels.py",
    "shardkv/group/server/request_metrics.py",
    "shardkv/group/server/read_service.py",
    "shardkv/group/server/service.py",
    "shardkv/group/server/session_expiry.py",
    "shardkv/cluster/recovery/replay.py",
    "shardkv/cluster/admin/bootstrap.py",
    "shardkv/group/migration/driver.py",
    "shardkv/group/migration/peers.py",
    "shardkv/group/migration/plan.py",
    "shardkv/node/tracing.py",
)
"""The modules on the put and get paths, and their dependencies.

They are compiled as one group, so that calls between them are direct C calls.
"""

BUILT = """
import sys
from concurrent.futures import ThreadPoolExecutor
from os import cpu_count
from pathlib import Path

from setuptools import setup
from distutils.ccompiler import CCompiler
from mypyc.build import mypycify

one_after_another = CCompiler.compile


def compile(self, sources, **options):
    with ThreadPoolExecutor(cpu_count()) as threads:
        parts = threads.map(lambda file: one_after_another(self, [file], **options), sources)
        return [made for part in parts for made in part]


CCompiler.compile = compile
options = ["--ignore-missing-imports", "--cache-dir", "cache", *sys.argv[1:]]
extensions = mypycify(
    options, opt_level="2", debug_level="0", multi_file=True, target_dir="c", group_name="shardkv"
)
runtime = Path("c/misc_ops.c")
runtime.write_text(runtime.read_text().replace("(_m, type, value, traceback, ", "(_m, value, "))
script = ["build_ext", "--build-lib", "built", "--build-temp", "objects"]
setup(name="shardkv", packages=[], ext_modules=extensions, script_args=script)
"""
"""The build script, which runs in a copy of the sources.

It compiles the C files in parallel. Setuptools alone compiles them sequentially, which takes 4
minutes instead of 2 on two cores.

It also makes mypyc's runtime call `throw` with one argument. The form with three is deprecated
since Python 3.12, so every failed `await` would warn, and would raise that warning instead of its
own error in a program that treats warnings as errors.
"""


class CompiledHook(BuildHookInterface[Any]):
    """A build hook that compiles the modules in `COMPILED` and adds them to the wheel."""

    def dependencies(self) -> list[str]:
        return ["mypy>=2.5,<2.6", "setuptools>=75", "types-grpcio", "types-protobuf"]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            sys.exit("the compiled build does not support editable installs; omit --editable")
        self._directory = TemporaryDirectory(prefix="shardkv-build-")
        work, root = Path(self._directory.name), Path(self.root)
        for package in ("raft", "labrpc", "shardctrler", "shardkv", "tools/stubs"):
            shutil.copytree(root / package, work / package)
        made = subprocess.run(  # noqa: S603  (trusted script, no shell)
            [sys.executable, "-c", BUILT, *COMPILED],
            cwd=work,
            env={**os.environ, "MYPYPATH": "tools/stubs"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if made.returncode:
            sys.exit(f"mypyc or the C compiler failed:\n{made.stdout[-4000:]}")
        built = work / "built"
        build_data["force_include"].update(
            {str(file): str(file.relative_to(built)) for file in built.rglob("*.so")}
        )
        build_data["pure_python"], build_data["infer_tag"] = False, True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._directory.cleanup()
