# Override file for compose.6.yaml. It bootstraps a new cluster with authentication enabled and
# creates the operator account `admin`.
#
#     mkdir --mode=700 secrets                  # in the repository root; only you have access
#     openssl rand -base64 18 > secrets/admin-password
#     openssl rand -hex 32 > secrets/node-secret
#     chmod 644 secrets/*                       # the containers read them as UID 65532
#     export COMPOSE_FILE=deploy/compose/compose.6.yaml:deploy/compose/protected.6.yaml
#     docker compose up --build --detach --wait
#     docker compose exec kv-0 shardkv user list
#
# TLS is disabled, so clients outside the containers must set SHARDKV_CLEAR_LOGIN=true.

x-protected: &protected
  environment:
    SHARDKV_ADMIN_PASSWORD_FILE: /run/secrets/admin-password
    SHARDKV_NODE_SECRET_FILE: /run/secrets/node-secret
    SHARDKV_CLEAR_LOGIN: "true"
  secrets: [admin-password, node-secret]

services:
  kv-0: *protected
  kv-1: *protected
  kv-2: *protected
  kv-3: *protected
  kv-4: *protected
  kv-5: *protected

secrets:
  admin-password: {file: ../../secrets/admin-password}
  node-secret: {file: ../../secrets/node-secret}
