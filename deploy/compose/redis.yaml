# Override file for compose.3.yaml that adds a Redis gateway. The gateway shares a network namespace
# with your application, so only the application can reach it, at 127.0.0.1:6379. Replace the `app`
# service with your application.
#
#     export COMPOSE_FILE=deploy/compose/compose.3.yaml:deploy/compose/redis.yaml
#     docker compose up --build --detach --wait
#     docker compose run --rm app SET greeting hello
#
# The gateway is stateless and holds no credentials. If the cluster requires authentication, the
# application sends its token with AUTH.

services:
  # This container owns the network namespace that the gateway and the application share. Docker
  # creates a new namespace when a container restarts, so if the gateway owned the namespace,
  # restarting it would disconnect the application.
  redis-network:
    image: shardkv:0.11.0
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
    image: shardkv:0.11.0
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    # The image's health check probes the HTTP port 7402.
    command: [redis, --listen, "127.0.0.1:6379", --http, "127.0.0.1:7402"]
    environment:
      SHARDKV_ENDPOINTS: 10.74.74.10:7400,10.74.74.11:7400,10.74.74.12:7400
      SHARDKV_CLEAR_LOGIN: "true"  # the nodes do not use TLS
    network_mode: service:redis-network
    init: true
    restart: unless-stopped
    read_only: true
    user: "65532:65532"
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

  app:
    image: redis:8-alpine
    entrypoint: [redis-cli]
    profiles: [example]
    network_mode: service:redis-network
    depends_on: {redis: {condition: service_healthy}}
