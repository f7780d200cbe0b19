"""Every byte that crosses a process or enters a log: messages, commands, and how they are encoded.

`commands.py` is what logs say, and `command_codec.py` has its bytes, with a `*_codec.py` for what
came later. `kv.py` is what clerks and groups say to each other, `migration.py` what groups do. The
rest is named after who asks or what is asked for.

`shardkv/access/rpc_table.py` lists every internal RPC with the permission that it requires.
"""
