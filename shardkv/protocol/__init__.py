"""Wire and log formats: RPC messages, Raft log commands and their encodings.

`commands.py` defines the log commands. `command_codec.py` has their table and encodes them, with
`write_codec.py` for those that carry writes. `kv.py` defines the RPCs between clients and groups,
and `migration.py` those between groups. The other modules are named after their caller or subject.

`shardkv/access/rpc_table.py` lists every internal RPC with the permission that it requires.
"""
