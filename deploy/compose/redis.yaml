# Beside compose.3.yaml: a gateway for a program that speaks the Redis protocol. The two share a network
# namespace, so only the program can reach the gateway, at 127.0.0.1:6379. Put yours in place of `app`.
#
#     export COMPOSE_FILE=deploy/compose/compose.3.yaml:deploy/compose/redis.yaml
#     docker compose up --build --detach --wait
#     docker compose run --rm app SET greeting hello
#
# The gateway keeps nothing and has no secret. Where there are users, the program shows its token by AUTH.

services:
  # Owns the network namespace that the gateway and the program share. Docker gives a container a new
  # namespace when it restarts, so a program in the gateway's own namespace would be cut off.
  redis-network:
    image: shardkv:0.4.0
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    entrypoint: [sleep, infinity]
    healthcheck: {test: [CMD, "true"]}
    networks: {shardkv: {ipv4_address: 10.74.74.101}}
    init: true
    restart: unless-stopped
    read_only: true
    user: "65532:65532"
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  redis:
    image: shardkv:0.4.0
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    # The image's health check asks at that port.
    command: [redis, --listen, "127.0.0.1:6379", --http, "127.0.0.1:7402"]
    environment:
      SHARDKV_ENDPOINTS: 10.74.74.10:7400,10.74.74.11:7400,10.74.74.12:7400
      SHARDKV_CLEAR_LOGIN: "true"  # the nodes speak no TLS
    network_mode: service:redis-network
    init: true
    restart: unless-stopped
    read_only: true
    user: "65532:65532"
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  app:
    image: redis:7-alpine
    entrypoint: [redis-cli]
    profiles: [example]
    network_mode: service:redis-network
    depends_on: {redis: {condition: service_healthy}}
