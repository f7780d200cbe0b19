"""The CLI commands that write keys, for tests of fencing under `shardkv lock`."""

WRITES = {
    "put": ["k w", "k w --ttl 600", "k w --consistency one", "new w --if-version 0", "k -"],
    "append": ["k w", "k w --ttl 600", "new -"],
    "delete": [
        *("k", "k file --report", "k --consistency one", "--prefix cart", "--start j --end l"),
        "--all-keys",
    ],
    "merge": ["k w --seen SEEN", "k --as-it-is --seen SEEN"],
    "add": ["n", "n 5 --ttl 600"],
    "expire": ["k 600", "file 600", "full 600", "cart 600"],
    "persist": ["brief", "brief-file"],
    "batch": ["a 1 b 2 --delete k", "a -"],
    "txn": [
        *("--if-there k --put a 1", "--if-empty none/ --put a 1", "--put a -"),
        " ".join(f"--put k{n} v" for n in range(600)),
    ],
    "lease": ["k w -- true"],
    "files put": ["DIR/site/index.html www/", "DIR/site www/"],
    "files rm": ["file"],
    "import": ["DIR/site --prefix www/", "DIR/rows.csv", "DIR/dump --prefix copy/"],
}
"""Arguments for each command that writes keys. Standard input has a value of the maximum size."""
NO_FENCED_WRITES = {
    *("get", "snapshot", "list", "count", "query", "watch", "export", "files get", "files ls"),
    *("status", "top", "du", "hot", "version", "help", "probe"),
    # These manage a cluster, a process or a login.
    *("ctl", "backup", "restore", "user", "access", "login", "logout", "whoami"),
    *("up", "node", "auto", "server", "redis", "init", "demo", "rescue"),
    "lock",  # A nested lock is acquired like any other.
    "indexes",  # It refuses to drop an index under a lock.
    "bench",  # It measures plain writes.
}
