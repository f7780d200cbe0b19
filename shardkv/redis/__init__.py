"""A stateless gateway that serves the store over the Redis protocol (`shardkv redis`).

`connection` serves one client, `dispatcher` starts its commands in order, and `transaction` holds
its MULTI and WATCH state. `commands.table` lists the supported key commands. `fast_path` sends the
most common commands directly to the store, and `executor` runs the others as optimistic
transactions.
"""
