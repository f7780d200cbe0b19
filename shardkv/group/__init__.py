"""A replica group: the sharded key/value service of MIT's labs 4 and 5.

`statemachine/` applies the commands of the group's Raft log, `server/` handles requests and runs
the leader's background tasks, and `migration/` pulls shards from other groups.
"""
