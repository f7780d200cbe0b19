"""The catalog of invariants: every ID that a failure can report, and its definition.

A violation reports the ID, the definition and the offending values. Each invariant is checked in
every simulated run unless its definition says otherwise. The text in brackets says when it is
checked. The definitions use these terms:

- *E* is the largest election timeout in effect.
- The *canonical* state of a group is the state of the first replica to apply each committed entry.
- The *map* is the reference model for transactions (`transaction_map.py`). It holds the state of
  every key if each transaction took effect atomically, in all shards, when its home shard
  (coordinator) decided it. In reality, a multi-group transaction's writes are applied later.
- The *core* is the set of nodes that are healed first, which includes a majority of every group.

Safeguards in the code have similar IDs, such as `K01` (`tests/scorecard/README.md`).
"""

from collections.abc import Mapping
from typing import Final

INVARIANTS: Final[Mapping[str, str]] = {
    # Raft.
    "R1": (
        "a group has at most one leader per term, across crashes, and no node wins the same "
        "term twice [every event loop iteration]"
    ),
    "R2": "a durable vote never changes within its term [every durable batch]",
    "R3": (
        "entries with the same index and term are identical, and so are all preceding entries "
        "[every durable entry]"
    ),
    "R4": "a leader never truncates or overwrites its own log [every event loop iteration]",
    "R5": "a new leader has every entry committed in an earlier term [every election won]",
    "R6": (
        "every node applies the same entry at a given index, in order, once per incarnation, "
        "and with the same result; replicas with the same applied index have identical state "
        "[every apply, after convergence]"
    ),
    "R7": (
        "start <= applied <= commit <= last; start, applied and commit never decrease; a log "
        "is never compacted past the durable applied index [every event loop iteration, every "
        "batch]"
    ),
    "R8": "a committed entry is removed from a durable log only when a snapshot covers it [every "
    "durable batch]",
    "R9": (
        "the state that a message depends on (log, vote, term and the promise file) is "
        "durable before the message is sent [every message]"
    ),
    "R10": (
        "a leader commits only an entry of its own term that is durable on a majority, or on "
        "both majorities during joint consensus [every commit]"
    ),
    "R11": (
        "the quorums of consecutive memberships always intersect; at most one membership "
        "change is uncommitted, and a leader proposes one only after committing an entry in "
        "its own term [every membership change]"
    ),
    "R12": "a durable term never decreases [every durable batch]",
    "R13": (
        "the state after installing a snapshot equals the state it was taken from, compared "
        "by a hash of the records and the membership per group and index [every snapshot sent "
        "or installed]"
    ),
    "R14": (
        "when a read barrier (ReadIndex) resolves on a replica, that replica has applied "
        "everything that any replica had applied when the barrier was requested "
        "(`weaker_reads.py`) [every barrier]"
    ),
    "R16": "a leadership transfer completes or is aborted within E plus one heartbeat interval "
    "[every event loop iteration]",
    "R17": (
        "a message carries a term that its sender has reached, and only the leader of a term "
        "sends appends in that term [every message]"
    ),
    "R18": "a replica restarts with exactly the state that it had made durable [every start]",
    "R19": (
        "while a leader holds a read lease, no leader of a later term has been elected; only "
        "with `--also read-leases` [every event loop iteration of a leader]"
    ),
    # Shards and configurations.
    "S1": "at most one group serves a shard in the canonical state [every phase change]",
    "S2": (
        "shard ownership follows the configurations, and a shard is installed only after its "
        "previous owner has frozen it [configure, install]"
    ),
    "S3": (
        "a shard's data at install equals its data at freeze (compared by hash), even though "
        "it was copied while accepting writes [freeze, install]"
    ),
    "S4": (
        "a shard's sessions, their floors and the session counter at install equal those at "
        "freeze, and the counter never decreases [install, open session]"
    ),
    "S5": "a group applies configurations one at a time, and only when none of its shards is "
    "migrating [configure]",
    "S6": "configuration *n* is identical in every group [configure]",
    "S7": "a late, duplicate or out-of-order migration step changes nothing [every step]",
    "S8": "a frozen shard is dropped only after a later owner has installed it [drop]",
    "S9": (
        "a write takes effect only in the group that serves its shard at apply time [every write]"
    ),
    "S10": (
        "after a join or leave, the groups' shard counts differ by at most one, and "
        "rebalancing moves the minimum number of shards [every configuration]"
    ),
    "S11": (
        "a shard that stays with its group is served without interruption: no migration step "
        "touches it and no request for it is redirected [configure, every write, every "
        "rejection (`rejection_checker.py`)]"
    ),
    "S12": (
        "after convergence, no group holds data, sessions or frozen state of a shard that it "
        "does not own [end of run]"
    ),
    "S13": (
        "a key directory that is in use has exactly the keys and versions of its replica's shards "
        "(`directory_checker.py`) [periodically, while entries are applied]"
    ),
    "S14": (
        "a shard's index entries and reverse rows are a function of its records; only those "
        "beyond the cursor of an unfinished build may be missing [every command; less often in a "
        "large shard]"
    ),
    "S15": (
        "a dropped index has no row in a shard once its cleanup has finished there [every "
        "command; less often in a large shard]"
    ),
    "S16": (
        "from feature level 9 on, no command writes a value that an index of its shard cannot "
        "hold, and an index with definitions has no such record once it is built [every command; "
        "the latter less often in a large shard]"
    ),
    # Clients.
    "C1": (
        "the client history of each key is linearizable (a black-box check that also fails if "
        "its search runs out of budget); so is the joint history of two keys that are written "
        "only by batches (`pair_linearizability.py`) [end of run]"
    ),
    "C2": (
        "a read returns a canonical state at least as new as any state that a client had "
        "observed before the read started [every response]"
    ),
    "C3": (
        "no write takes effect twice, whether identified by its sequence number or by its "
        "value [every write applied]"
    ),
    "C4": (
        "a write reported as failed never takes effect; a write reported as successful took "
        "effect exactly once, after it was invoked [every response, every write applied]"
    ),
    "C5": "a retried write returns its original result [every write applied]",
    "C6": (
        "a stale read never returns a state that was overwritten more than `max_age` before "
        "the read started; a session reads its own writes and its reads are monotonic per "
        "key, across clerks and shard migrations [every response (`weaker_reads.py`)]"
    ),
    "C7": (
        "every operation completes within its deadline plus E [every response, or when that "
        "time passes without one]"
    ),
    "C8": "the final read of each key returns the last canonical write, regardless of power "
    "failures [end of run]",
    "C9": (
        "a listing is sorted, has no duplicates, includes every key that existed throughout "
        "it, and returns only values that were current at some point during it [every listing "
        "(`weaker_reads.py`)]"
    ),
    "C10": (
        "a batch is atomic: it applies all of its writes in order, or none, and its stored "
        "and returned versions match sequential execution [every batch applied]; once a "
        "client observes one write of a batch, all of them are visible (enforced by C2); a "
        "listing that includes both keys of a pair returns values from the same batch [every "
        "response (`weaker_reads.py`)]"
    ),
    "C11": (
        "a version of a key is never reused for a different value, even after data loss, "
        "except by uncommitted entries in the log of a recovery's survivor [every write "
        "applied]"
    ),
    "C12": (
        "a single-key write returns the version that it gave the key [every response]; a "
        "conditional write succeeds if the key has the expected version, and otherwise fails "
        "and returns the current version; the same holds for each write in a batch, after the "
        "preceding ones [every write applied]"
    ),
    "C13": (
        "after the cluster was rolled back to disk snapshots, no client gets another client's "
        "result, and every client can write again [end of a `rollback` run]"
    ),
    "C14": (
        "the versions of a key and the fencing tokens of a lock strictly increase, even across a "
        "rollback or a restore [every write of a `downtime` run]"
    ),
    # Transactions. C1, C2 and C8 are also checked against the map.
    "X1": (
        "when a transaction commits, all of its checks hold in the map, every participant "
        "shard is still prepared, and its writes produce the stored state; a rejected "
        "transaction has a cause in the map and modifies nothing [every transaction applied]"
    ),
    "X2": (
        "the stored state of a transaction's keys matches the map before it is prepared or "
        "committed in a single entry, and after its participants finish [every transaction "
        "step]"
    ),
    "X3": (
        "commit, resolve and finish all agree on the outcome of a transaction [every "
        "transaction step]"
    ),
    "X4": (
        "no write modifies a key locked by a prepared participant; a request fails with a "
        "lock conflict only if the lock exists or the home shard's outcome table is full; no "
        "read returns a state that was overwritten in the map before the read started [every "
        "write applied, every response]"
    ),
    "X5": (
        "the home shard (coordinator) discards a commit record only after every participant "
        "has applied its writes [every transaction step]"
    ),
    "X6": (
        "after the core is healed, all prepared participants are resolved within 40 E and all "
        "commit records are discarded within 150 E, regardless of which processes crashed "
        "[after convergence]"
    ),
    "X7": (
        "a concurrent backup contains each transaction completely or not at all "
        "(`tests/simulation/test_backup_transactions.py`, `test_exact_backups.py`) [every backup]"
    ),
    "X8": (
        "transactions are strictly serializable: some order is consistent with the final "
        "lists, with every client's reads and with real time [end of run]"
    ),
    "X9": (
        "when a transaction commits, every range that it read holds exactly the keys and "
        "versions that it saw, in all shards of the map; a range check fails only if they differ "
        "[every transaction step]"
    ),
    "X10": (
        "transactions that list ranges are strictly serializable: some order is consistent with "
        "real time and with every listing, including the keys that it lacks [end of run]"
    ),
    "X11": (
        "no two records of the map have the same value in a ready unique index [every command, "
        "until a group is recovered]"
    ),
    "X12": (
        "the guards of a ready unique index hold the fingerprint of every value in the map "
        "[every command, until a group is recovered]"
    ),
    "X13": (
        "a query in a committed transaction returned what the map held at one moment of the "
        "call; any other query returns only records that matched during the call, and each one "
        "that matched unchanged throughout [every query of the index workload]"
    ),
    "X14": (
        "a UniqueViolation names an index that existed during the call, and another record that "
        "had the value then or gets it in the same write [every violation in the index workload]"
    ),
    "X15": (
        "a NotIndexable names a value that an index of that time cannot hold, or a record that "
        "the caller's model reads differently; a query refuses a comparison only if Python could "
        "not make it [every such error in the index workload]"
    ),
    # Coordination.
    "K1": (
        "no key expires before its TTL has elapsed in true time, allowing for clock drift and "
        "0.5 s per clock jump [every expiry, every renewal]"
    ),
    "K2": (
        "under a stable leader, a key expires within 2 s of its expiry time (in a dedicated "
        "run); every key with a TTL expires eventually [every expiry, after convergence]"
    ),
    "K3": (
        "a key with a TTL has exactly one entry in the expiry index and a matching TTL record "
        "[every change to these records]"
    ),
    "K4": (
        "a counter that clients increment by read-modify-write under a lock loses no updates, "
        "whichever shard it is in (`lock_runs.py`, in dedicated runs) [end of run]"
    ),
    "K5": (
        "two clients are never certain at the same time that they hold a lock, and fencing "
        "tokens strictly increase [every 20 ms, every acquisition]"
    ),
    "K6": (
        "after convergence, the state built from a watch's events equals the store, and a "
        "watch never reports an older version of a key (in dedicated runs) [every change, "
        "after convergence]"
    ),
    "K7": (
        "a live client that keeps renewing retains its leases across elections, shard "
        "migrations and 10 minutes without a quorum (in dedicated runs) [end of run]"
    ),
    "K8": (
        "a key that is not a lease is not visible more than 2 s after its deadline, however long "
        "the cluster was down [after each outage of a `downtime` run]"
    ),
    # Hinted writes (`hinted_checker.py`), in runs with the fault `kept`.
    "W1": (
        "every acknowledged put and delete reaches its key, becomes a sibling, is superseded "
        "by a later write from the same client or node, or is on a permanently lost disk [end "
        "of run]"
    ),
    "W2": (
        "a value is written to its key at most once, and not to a sibling as well, unless its "
        "group has expired the write's session [end of run]"
    ),
    "W3": (
        "a hinted write never overwrites a put or delete that was applied after the hinted "
        "write was acknowledged, except earlier writes from the same client or node [end of "
        "run]"
    ),
    "W4": "a key has siblings only if it had multiple writers, and `copies` returns all of them "
    "[end of run]",
    "W5": "once all faults are healed, every hinted write is delivered within 25 E plus 30 s",
    "W6": "the final state of a key with a single writer reflects its last acknowledged write "
    "[end of run]",
    # Liveness. Deadlines are measured from the moment the core is healed. In half of the runs, a
    # minority of the nodes stays down at first. Each deadline is extended by 5 s for messages in
    # flight. Clocks may drift by 10%, which E includes.
    "L1": "every group has a leader within 20 E",
    "L2": "every key can be read and the controller responds within 25 E",
    "L3": "every replica in the core applies its leader's entire log within 60 E",
    "L4": "every shard migration completes within 100 E",
    "L5": (
        "within 60 E, no membership change is in progress and every replica on a corrupted "
        "disk has been replaced"
    ),
    "L6": "the data of outgoing shards is garbage collected within 150 E",
    "L7": "no election occurs during 5 E without faults",
    "L8": ("while the nodes outside the core flap for 20 E, 99% of reads complete within E"),
    "L9": (
        "when the nodes outside the core rejoin, each causes at most one election per group, "
        "and they catch up"
    ),
    "L10": (
        "within 30 s after 5 s at five times the normal load, on links with little spare "
        "capacity, normal clients regain 90% of their earlier goodput, which must be at least "
        "one response per client in 3 s (`overload.py`; in runs with the fault `overload`, "
        "one in four)"
    ),
    "L11": "no follower is sent the same snapshot more than three times",
    "L12": (
        "shard migration cannot deadlock: a group waits only for groups on an older "
        "configuration, so no cycle can form, and a waiting group still serves pulls for the "
        "shards that it has (`wait_graph.py`) [continuously]"
    ),
    "L13": (
        "with self-healing (the fault `death`), every voter of every group is running and has "
        "its replica within 60 E plus the healer's delays (its grace period and its backoff "
        "from a node), provided that a live node is free to replace each dead one "
        "(`healing.py`)"
    ),
    # Traffic spikes, in dedicated runs on nodes with a finite CPU (`spikes/`). The capacity is the
    # throughput of closed-loop clients, and a spike offers four times as much.
    "O1": "during a spike, requests succeed at 80% of the capacity (70% across groups) or more",
    "O2": (
        "from 3 s after the load falls to half of the capacity, 99% of the requests that start "
        "in each second succeed"
    ),
    "O3": "a spike causes no election",
    "O4": (
        "during and after a spike, every node reports its status within 1 s, and the controller "
        "completes an operator's queries and changes within 2 s"
    ),
    "O5": "a spike costs no client its lock or lease, not even a client that causes the spike",
    "O6": "during a spike, 99% of the requests of another client with a light load succeed",
    "O7": (
        "neither a node's unanswered requests nor its unapplied log entries amount to more work "
        "than it can do in four times the clients' timeout [every 50 ms]"
    ),
    "O8": "a single burst that the cluster can serve within its timeout succeeds completely",
    "O9": (
        "a `put_many`, import, export or prefix delete that starts during a spike completes, "
        "with the correct result, within 60 s after the load has ended"
    ),
    # Resource bounds. Process memory and LevelDB's disk overhead are measured on real processes
    # instead (`bench/`).
    "B1": (
        "after convergence, a log is no longer than the compaction threshold, or than the "
        "retained entries plus a remainder too small to compact [after convergence]"
    ),
    "B2": "after convergence, no leader has uncommitted proposals [after convergence]",
    "B3": (
        "the messages and bytes in flight to a follower stay within its flow control window "
        "[every append]"
    ),
    "B4": "a shard's session count stays within its limit [after convergence]",
    "B5": (
        "every queue on a node (uncommitted, unapplied and unsynced entries, the in-memory "
        "log, and each channel) stays within its byte limit, plus at most one entry or page "
        "(`bounds.py`) [every 0.5 s]"
    ),
    "B6": (
        "an idle group sends almost nothing except heartbeats and their replies [for 5 E "
        "after convergence]"
    ),
    "B7": (
        "a node's disk holds at most four times the live data of its groups; after "
        "convergence, every record belongs to an existing replica, either to its log or to a "
        "live shard generation under its current install number (`bounds.py`) [every 0.5 s, "
        "after convergence]"
    ),
    "B8": "no task is still running after all processes have exited [end of run]",
    # Hygiene.
    "H1": (
        "no exception goes unhandled, including in RPC handlers; nothing deadlocks or "
        "livelocks; a replica stops only because of an injected fault"
    ),
    "H2": (
        "the same seed produces the same trace in any process, regardless of string hash "
        "randomization"
    ),
}
