# A cluster of 3 nodes on this machine; the file below says what they are told.
#
#     docker compose up --build --detach --wait
#     docker compose exec kv-0 shardkv status
#
# Whoever connects may do everything. deploy/compose/protected.3.yaml adds users, and
# deploy/compose/redis.yaml a gateway for programs that speak the Redis protocol.

# An included file's name is ignored, so it is repeated here: both files must use the same volumes.
name: shardkv-3

include:
  - deploy/compose/compose.3.yaml
