"""What each simulated run is held to: every id that a failure may name, and what it means.

Who breaks one hears both, with the values that broke it. An invariant is watched in each simulated
run unless it says otherwise; in brackets is when it is looked at. *E* is the largest election
time-out in force. *Canonical* is what the first replica to apply a committed entry makes of it. The
*map* is what each key is if every transaction happens in one step, when its home decides it: in all
shards at once, although over several groups its writes come later (`transaction_map.py`).

Safeguards of the code have numbers likewise (`tests/scorecard/README.md`): `K01` is one of those.
There is no lease that could exclude other leaders: every read asks a majority.
"""

from collections.abc import Mapping
from typing import Final

INVARIANTS: Final[Mapping[str, str]] = {
    # Raft.
    "R1": (
        "at most one leader a group and term, across crashes; no node wins a term twice [each turn]"
    ),
    "R2": "a durable vote never changes within its term [each durable batch]",
    "R3": (
        "entries of equal index and term are equal, and so is what is before them [each durable "
        "entry]"
    ),
    "R4": "a leader never cuts or replaces its own log [each turn]",
    "R5": "a new leader has every entry committed in an earlier term [each victory]",
    "R6": (
        "every node applies the same entry at an index, in order, once a life, and answers it "
        "alike; replicas that have applied as much hold the same rows [each apply, at rest]"
    ),
    "R7": (
        "start <= applied <= commit <= last; none falls; a log is never cut past what is durably "
        "applied [each turn, each batch]"
    ),
    "R8": "a committed entry never leaves a durable log but into a snapshot [each durable batch]",
    "R9": (
        "what a message promises (log, vote, term, and the promise beside the log) is durable "
        "when it leaves [each message]"
    ),
    "R10": (
        "a leader commits only an entry of its own term that a majority holds durably, of both "
        "sets in joint consensus [each commit]"
    ),
    "R11": (
        "memberships that follow each other have only quorums that meet; one uncommitted change "
        "at a time, proposed after an own-term commit [each change]"
    ),
    "R12": "a durable term never falls [each durable batch]",
    "R13": (
        "the state that a snapshot was taken from and the state after its installation are one: "
        "of a group at an index (hash of rows and members) [each snapshot given out, each "
        "installed]"
    ),
    "R14": (
        "a read barrier that resolves, on any replica, shows what anybody had applied when it was "
        "asked for (`weaker_reads.py`) [each barrier]"
    ),
    "R16": "a transfer ends within E and a heartbeat [each turn]",
    "R17": (
        "a message carries the term its sender had; only a term's leader appends in it [each "
        "message]"
    ),
    "R18": "what a replica starts from is what it had made durable [each start]",
    # Shards and configurations.
    "S1": "at most one group serves a shard in canonical state [each change of phase]",
    "S2": (
        "a shard's owners follow the configurations; an install follows the freeze of the owner "
        "before [configure, install]"
    ),
    "S3": (
        "the rows of a shard at the install are those at the freeze (hashes), although they were "
        "copied while it was written [freeze, install]"
    ),
    "S4": (
        "so are its sessions, floors and counter; the counter never falls [install, open session]"
    ),
    "S5": "a group takes configurations one by one, with no shard unsettled [configure]",
    "S6": "configuration *n* is the same in every group [configure]",
    "S7": "a step that is late, repeated or out of place changes nothing [each step]",
    "S8": "a frozen copy is dropped only after a later owner has the shard [drop]",
    "S9": (
        "a write takes effect only in the group that serves its shard when it is applied [each "
        "write]"
    ),
    "S10": (
        "after a join or a leave the groups own equally many shards, give or take one, and as few "
        "moved as that takes [each configuration]"
    ),
    "S11": (
        "a shard that stays with its group is served there throughout: no step and no refusal "
        "comes between [configure, each write, each rejection (`rejection_checker.py`)]"
    ),
    "S12": (
        "at rest no group holds data, sessions or a frozen copy of a shard that is not its own "
        "[end]"
    ),
    # Clients.
    "C1": (
        "what clients saw of a key is linearizable: a legal order exists (black box; a search "
        "that gives up fails too) [end]; so is what they saw of two keys that only batches write, "
        "together (`pair_linearizability.py`) [end]"
    ),
    "C2": (
        "a read shows a canonical state that is no older than what any client had been told "
        "before the call [each answer]"
    ),
    "C3": (
        "no write takes effect twice, by its session's number and by its value [each write applied]"
    ),
    "C4": (
        'told "not done", it never is; told "done", it is, once, after the call [each answer, '
        "each write applied]"
    ),
    "C5": "a repeated write gets its first answer [each write applied]",
    "C6": (
        "a stale read shows no state that was replaced more than its bound before the call; in a "
        "session a read shows the session's own writes and nothing older than it was shown, key "
        "by key, across clerks and moves [each answer (`weaker_reads.py`)]"
    ),
    "C7": (
        "an operation ends within its deadline and E [each answer, and where none has come by then]"
    ),
    "C8": "the last read of each key shows the last canonical write, whatever lost its power [end]",
    "C9": (
        "a list is in order, none twice; a key present from its begin to its end is in it; what "
        "it shows of a key stood at some moment in between [each list (`weaker_reads.py`)]"
    ),
    "C10": (
        "a batch does all of its writes, in their order, or none: rows and answered versions are "
        "those of the writes one after the other [each batch applied]; whoever was told of one "
        "write of a batch is told of all (by C2 from then on); a list that shows both halves of a "
        "pair shows one batch's [each answer (`weaker_reads.py`)]"
    ),
    "C11": (
        "a version of a key is never another value's, whatever was lost in between; but what a "
        "survivor's log held and was never committed [each write applied]"
    ),
    "C12": (
        "whoever wrote a key alone is told the version that it has then [each answer]; a "
        "conditional write is done if its key has the version that it names, and else refused and "
        "told which one it has; so is each of a batch, after those before it [each write applied]"
    ),
    # Transactions.
    # C1, C2 and C8 judge by the map, too.
    "X1": (
        "at a transaction that is done all its checks are true in the map, each shard that "
        "prepared it has its part, and its writes lead to what the rows are; one that is refused "
        "has a reason in the map, and changes no row [each transaction applied]"
    ),
    "X2": (
        "the rows of its keys are what the map says, before it is prepared or done in one entry, "
        "and when its parts are finished [each of its steps]"
    ),
    "X3": (
        "all that is said about one transaction agrees: to whoever commits it, settles it or "
        "finishes it [each of its steps]"
    ),
    "X4": (
        "nobody writes a key that a part has locked, and nobody is refused for a lock that is not "
        "there, but by a home that remembers as much as it may; no read shows what the map had "
        "replaced before the call [each write applied, each answer]"
    ),
    "X5": (
        "its home forgets that it was done only when no shard has a part of it to write [each of "
        "its steps]"
    ),
    "X6": (
        "once the core is healed no part is left within 40 E, and no outcome within 150 E, "
        "whoever has died [at rest]"
    ),
    "X7": (
        "a backup that is taken meanwhile has each transaction whole, or not at all "
        "(`tests/simulation/test_backup_transactions.py`) [each backup]"
    ),
    "X8": (
        "transactions have an order that fits what each list holds, what each client saw, and "
        "what ended before what began [end]"
    ),
    # Coordination.
    "K1": (
        "no key ends before its ttl has passed by the true clock; less the drift, and half a "
        "second for each jump of a clock [each end, each renewal]"
    ),
    "K2": (
        "what is due ends within 2 s where the leader is stable (in a run of its own); in the end "
        "all of it has ended [each end, at rest]"
    ),
    "K3": (
        "a key that ends by itself has one place in the order of ends, and a life with it [each "
        "change of these rows]"
    ),
    "K4": (
        "a counter that clients read, and write plus one, under a lock loses nothing, whatever "
        "shard it is in (`lock_runs.py`, in runs of their own) [end]"
    ),
    "K5": (
        "at no moment are two clients sure that they hold a lock; each holder's token is higher "
        "than those before it [every 20 ms, each lock]"
    ),
    "K6": (
        "at rest what a watch has told equals the store, and no key goes back to an older version "
        "(in runs of their own) [each change, at rest]"
    ),
    "K7": (
        "who lives and goes on asking keeps its leases: over elections, moves, and ten minutes "
        "without a majority (in runs of their own) [end]"
    ),
    # Hinted writes (`hinted_checker.py`), in runs with the fault `kept`.
    "W1": (
        "every acknowledged put and delete reaches its key, becomes a sibling, is superseded by a "
        "later write of the same client or node, or is on a disk that never came back [end]"
    ),
    "W2": (
        "a value is written to its key at most once, and not to a sibling as well, unless its "
        "group has expired the write's session [end]"
    ),
    "W3": (
        "a hinted write replaces no put or delete that was applied after it was acknowledged, "
        "except earlier writes of the same client or node [end]"
    ),
    "W4": "a key has siblings only if it had several writers, and `copies` returns them all [end]",
    "W5": "once all faults are healed, every hinted write is delivered within 25 E and 30 s",
    "W6": "a key with a single writer ends up as its last acknowledged write left it [end]",
    # Liveness.
    # The clock starts when the core is healed. In half of the runs a minority of the nodes stays
    # down at first. Five seconds are added for messages that were on their way. Clocks may drift by
    # a tenth, which E includes.
    "L1": "every group has a leader within 20 E",
    "L2": "every key is answered within 25 E, and so is a question to the controller",
    "L3": "every replica of the core has applied all that its leader's log holds within 60 E",
    "L4": "every migration has ended within 100 E",
    "L5": (
        "no change of members is under way within 60 E, and whoever was on a damaged disk has "
        "been replaced"
    ),
    "L6": "garbage of shards that left is gone within 150 E",
    "L7": "nobody is elected in 5 E without faults",
    "L8": (
        "while the nodes outside of the core come and go for 20 E, 99 % of questions are answered "
        "within E"
    ),
    "L9": (
        "those nodes coming back for good cost a group one election each at most, and they catch up"
    ),
    "L10": (
        "after 5 s of five times the load, over links that carry little more than the usual one, "
        "the usual clients get 90 % of the answers that they got before (at least one each in 3 "
        "s), within 30 s (`overload.py`; in runs with the fault `overload`, one in four)"
    ),
    "L11": "nobody is sent one snapshot more than three times",
    "L12": (
        "in a hand-over a group waits only for groups at an older configuration, so no circle can "
        "form; a group that waits still hands out the shards that it has (`wait_graph.py`) "
        "[throughout]"
    ),
    "L13": (
        "in runs with the fault `death`, where the cluster mends itself: within 60 E and what "
        "healing waits for (its grace period, a node that it passes over for a while) every voter "
        "of every group lives and holds its replica, as long as a living node is free to take a "
        "dead one's place (`healing.py`)"
    ),
    # Bounds.
    # What a process takes of a machine's memory, and LevelDB of its disk beside the rows, is
    # measured on real processes (`bench/`).
    "B1": (
        "a log at rest is no longer than it may be before it is cut, or than what is kept and "
        "what is too little for a cut [at rest]"
    ),
    "B2": "a leader at rest waits for the commit of nothing [at rest]",
    "B3": (
        "what is under way to a follower stays within its window, by messages and by bytes [each "
        "append]"
    ),
    "B4": "a shard keeps no more sessions than it may [at rest]",
    "B5": (
        "each queue of a node (to be committed, to be applied, to be durable, the log in memory, "
        "a channel) stays within its bound in bytes, give or take one entry or page (`bounds.py`) "
        "[every 0.5 s]"
    ),
    "B6": (
        "a group at rest says its heartbeats, their answers, and next to nothing else [5 E at rest]"
    ),
    "B7": (
        "a node's disk holds the data of its groups at most four times over; at rest every row on "
        "it is of a replica that is there, of its present install and a living copy, or of its "
        "log (`bounds.py`) [every 0.5 s, at rest]"
    ),
    "B8": "when all processes have ended, no task of theirs is left [end]",
    # Hygiene.
    "H1": (
        "nothing fails unhandled, not even in the handler of a call; nothing waits for ever or "
        "spins, no replica stops but by a fault"
    ),
    "H2": (
        "the same seed tells the same story, in any process, whatever order sets of strings have "
        "there"
    ),
}
