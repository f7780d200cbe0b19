# Every key of a node's settings, with its default. Written by `make config`.
# `shardkv init` writes DIR/node.yaml with the keys that a node needs. A flag wins over
# the environment (SHARDKV_ and the key's name), that over the file, that over the
# default. `shardkv auto` takes all of these flags, `shardkv node` all but --node and
# --shards, which are fixed when its directory is made.
# An edited copy of this file may be the settings of all nodes: `shardkv node`, `auto`
# and `up` take it by --config, and each node keeps the name and addresses that it has.

# this node's name, unique in its cluster
# (name; SHARDKV_NODE, --node)
node: n1

# where this node is, from general to particular, such as eu/zone-a/host-7: copies of a group are
# kept as far apart as the nodes allow; off: nobody says
# (location or off; SHARDKV_LOCATION, --location)
#location: off

# where clients connect
# (address; SHARDKV_CLIENT, --client)
#client: "127.0.0.1:7400"

# where other nodes connect
# (address; SHARDKV_PEER, --peer)
#peer: "127.0.0.1:7401"

# where HTTP is served: keys, status, metrics; off: nowhere
# (address or off; SHARDKV_HTTP, --http)
#http: "127.0.0.1:7402"

# where all ports are opened, with the port numbers of the addresses, such as 0.0.0.0: client, peer
# and http are then only what others are told; off: there
# (host or off; SHARDKV_LISTEN_HOST, --listen-host)
#listen_host: off

# whether partners may connect directly too, at ports that the system chooses: much quicker than
# gRPC, which they take where such a port cannot be reached
# (true or false; SHARDKV_DIRECT_CONNECTIONS, --direct-connections)
#direct_connections: true

# whether GET /set may write for everybody, and not only for curl, wget and HTTPie on the node's own
# machine: whatever follows links then writes, too
# (true or false; SHARDKV_HTTP_GET_WRITES, --http-get-writes)
#http_get_writes: false

# from where operators' actions are taken over HTTP: from this machine only, from whoever reaches
# the port, or from nowhere
# (loopback | any | off; SHARDKV_HTTP_ACTIONS, --http-actions)
#http_actions: loopback

# client addresses of nodes by which this one finds the cluster
# (addresses; SHARDKV_SEEDS, --seeds)
#seeds: []

# allow addresses that other machines reach without TLS: whoever reaches them then rules the store
# (true or false; SHARDKV_INSECURE_LISTEN, --insecure-listen)
#insecure_listen: false

# this node's certificate and those between it and the CA, in PEM, which names the hosts of client,
# peer and http; with it all ports speak TLS
# (path, PEM text or off; SHARDKV_TLS_CERT, --tls-cert)
#tls_cert: off

# the certificate's key, in PEM, which only its owner and group may read
# (path, PEM text or off; SHARDKV_TLS_KEY, --tls-key)
#tls_key: off

# of the CA that signed the certificates of all nodes and clients, in PEM
# (path, PEM text or off; SHARDKV_TLS_CA, --tls-ca)
#tls_ca: off

# with TLS: whether clients must show a certificate of tls_ca too, over gRPC and HTTP (there only
# /livez and /readyz answer without); peers always must
# (true or false; SHARDKV_TLS_CLIENT_AUTH, --tls-client-auth)
#tls_client_auth: true

# where there are users: how long this node may be cut off from the controller, and so miss that
# somebody's rights were taken away, before it lets nobody but nodes in; at least 5, or 0: for ever
# (whole number, 0 to 31536000 s; SHARDKV_RIGHTS_AGE_MAX_SECONDS, --rights-age-max-seconds)
#rights_age_max_seconds: 0

# a file with what the nodes of the cluster share, by which they know each other where no
# certificate is asked for: the same 32 characters or more for all; off: node.secret in the node's
# directory
# (path or off; SHARDKV_NODE_SECRET_FILE, --node-secret-file)
#node_secret_file: off

# a file with a password of 12 characters or more: a new cluster then asks everybody who they are
# from its first moment, and has the operator admin; it changes nothing once the cluster is founded
# (path or off; SHARDKV_ADMIN_PASSWORD_FILE, --admin-password-file)
#admin_password_file: off

# shards of the cluster, fixed when it is made. Each node remembers it: another number is refused,
# and none is fine
# (whole number, 1 to 1024; SHARDKV_SHARDS, --shards)
#shards: 64

# how often a leader tells its group that it lives
# (whole number, 10 to 60000 ms; SHARDKV_HEARTBEAT_MS, --heartbeat-ms)
#heartbeat_ms: 100

# the least time without a leader before a node stands for election; at least 3 x heartbeat_ms,
# better 5 x
# (whole number, 30 to 600000 ms; SHARDKV_ELECTION_MIN_MS, --election-min-ms)
#election_min_ms: 500

# the longest such time; above election_min_ms, so that two rarely stand at once
# (whole number, 31 to 1200000 ms; SHARDKV_ELECTION_MAX_MS, --election-max-ms)
#election_max_ms: 1000

# a group's log is cut to what its snapshot lacks when it grows past this; where its entries have
# 128 KiB or more, past eight times this
# (whole number, 65536 to 1099511627776 bytes; SHARDKV_RAFT_LOG_BYTES_MAX, --raft-log-bytes-max)
#raft_log_bytes_max: 33554432

# entries kept behind the snapshot, so that a slow follower needs none; at most what fits in half of
# raft_log_bytes_max
# (whole number, 0 to 10000000; SHARDKV_RAFT_LOG_KEEP_ENTRIES, --raft-log-keep-entries)
#raft_log_keep_entries: 2000

# key prefixes for hinted handoff; * is every key. Without a quorum, this node stores writes with
# consistency one on its own disk and delivers them later. Until then, they are lost if that disk
# fails
# (prefixes; SHARDKV_HINTED_HANDOFF_PREFIXES, --hinted-handoff-prefixes)
# (older name: keep_writes; SHARDKV_KEEP_WRITES, --keep-writes)
#hinted_handoff_prefixes: []

# whether the cluster mends itself: replicas of dead nodes are made anew elsewhere, leaderships go
# where they cost least
# (true or false; SHARDKV_HEAL, --heal)
#heal: true

# how long a node must be silent before its replicas are made anew elsewhere
# (whole number, 1 to 31536000 s; SHARDKV_HEAL_GRACE_SECONDS, --heal-grace-seconds)
#heal_grace_seconds: 600

# how long a node must be silent before it counts as suspect: it is handed no leadership and no
# replica then; the node that leads the controller's group judges, so set it alike on all
# (whole number, 1 to 86400 s; SHARDKV_HEAL_SUSPECT_SECONDS, --heal-suspect-seconds)
#heal_suspect_seconds: 3

# how long a node must be silent before it counts as dead; heal_grace_seconds, if that is less
# (whole number, 1 to 31536000 s; SHARDKV_HEAL_DEAD_SECONDS, --heal-dead-seconds)
#heal_dead_seconds: 30

# with less of its disk free a node takes no clients' writes but deletes, and gives up leaderships;
# 0: it does not look
# (whole number, 0 to 50 %; SHARDKV_FREE_PERCENT_MIN, --free-percent-min)
#free_percent_min: 5

# a file that takes room, given up so that a node can start on a full disk; at most 5 % of the disk;
# 0: none
# (whole number, 0 to 1099511627776 bytes; SHARDKV_BALLAST_BYTES, --ballast-bytes)
#ballast_bytes: 75497472

# how values are kept on disk: snappy takes less of it where they shrink, and up to a third more of
# the processor; what is there already stays as it is until it is rewritten
# (none | snappy; SHARDKV_COMPRESSION, --compression)
#compression: none

# for each key on disk, so that LevelDB looks up keys that are not there without reading its tables:
# 10 tell for 99 in 100, in half of the time; 0: none
# (whole number, 0 to 64 bits; SHARDKV_BLOOM_FILTER_BITS, --bloom-filter-bits)
#bloom_filter_bits: 0

# where spans of traced writes go, by OTLP over HTTP, such as http://127.0.0.1:4318; needs the
# packages opentelemetry-sdk and opentelemetry-exporter-otlp-proto-http; off: nothing is traced
# (URL or off; SHARDKV_TRACE_ENDPOINT, --trace-endpoint)
#trace_endpoint: off

# of a million requests over HTTP that name no trace of their own, so many are traced
# (whole number, 0 to 1000000; SHARDKV_TRACE_PER_MILLION, --trace-per-million)
#trace_per_million: 1000

# the least urgent lines that are written
# (debug | info | warning | error; SHARDKV_LOG_LEVEL, --log-level)
#log_level: info

# where the log goes: to DIR/node.log, or to standard error
# (file | stderr; SHARDKV_LOG_TO, --log-to)
#log_to: file

# how a line of the log is written
# (text | json; SHARDKV_LOG_FORMAT, --log-format)
#log_format: text

# the log file is set aside as .1 when it grows past this
# (whole number, 65536 to 1099511627776 bytes; SHARDKV_LOG_BYTES_MAX, --log-bytes-max)
#log_bytes_max: 16777216

# log files kept beside the current one
# (whole number, 1 to 100; SHARDKV_LOG_FILES, --log-files)
#log_files: 3
