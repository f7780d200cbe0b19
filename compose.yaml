# A three-node cluster on this machine. The included file defines the nodes.
#
#     docker compose up --build --detach --wait
#     docker compose exec kv-0 shardkv status
#
# Authentication is disabled, so every client has full access. Add deploy/compose/protected.3.yaml
# to enable authentication, and deploy/compose/redis.yaml to run a Redis gateway.

# An included file's name is ignored, so it is repeated here: both files must use the same volumes.
name: shardkv-3

include:
  - deploy/compose/compose.3.yaml
