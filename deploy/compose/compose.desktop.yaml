# Use this instead of compose.3.yaml where the host cannot reach container addresses, as with Docker
# Desktop and rootless Docker. It is the same project with the same volumes, so you can switch between
# the two after `docker compose down --remove-orphans`.
#
#     export COMPOSE_FILE=deploy/compose/compose.desktop.yaml
#     docker compose up --build --detach --wait
#
# The nodes share one network namespace and advertise loopback addresses, whose ports are published
# unchanged. As a result, `shardkv.connect("127.0.0.1:7400")` works on the host and in any container
# with `network_mode: service:kv-network`. You can combine this file with protected.3.yaml, but
# redis.yaml requires compose.3.yaml.

name: shardkv-3

x-container: &container
  image: shardkv:0.11.0
  build:
    context: ../..
    dockerfile: deploy/Dockerfile
  init: true
  restart: unless-stopped
  read_only: true
  user: "65532:65532"
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15s

# After editing config.yaml, run `docker compose restart kv-0 kv-1 kv-2`.
x-config: &config ../../config.yaml:/etc/shardkv/config.yaml:ro

x-settings: &settings
  SHARDKV_CONFIG: /etc/shardkv/config.yaml
  SHARDKV_SEEDS: 127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420
  SHARDKV_GROUPS: "1"
  SHARDKV_REPLICAS: "3"
  SHARDKV_ENDPOINTS: 127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420
  SHARDKV_INSECURE_LISTEN: "true"

services:
  # This container owns the network namespace, so that the namespace survives node restarts.
  kv-network:
    <<: *container
    entrypoint: [sleep, infinity]
    healthcheck: {test: [CMD, "true"]}
    # Each node's client port, HTTP port and port for clients' direct connections.
    ports:
      - "127.0.0.1:7400:7400"
      - "127.0.0.1:7402:7402"
      - "127.0.0.1:7404:7404"
      - "127.0.0.1:7410:7410"
      - "127.0.0.1:7412:7412"
      - "127.0.0.1:7414:7414"
      - "127.0.0.1:7420:7420"
      - "127.0.0.1:7422:7422"
      - "127.0.0.1:7424:7424"

  kv-0:
    <<: *container
    network_mode: service:kv-network
    environment:
      <<: *settings
      SHARDKV_NODE: kv-0
      SHARDKV_CLIENT: 127.0.0.1:7400
      SHARDKV_LOCATION: zone-a
    volumes: ["kv-0:/var/lib/shardkv", *config]

  kv-1:
    <<: *container
    network_mode: service:kv-network
    environment:
      <<: *settings
      SHARDKV_NODE: kv-1
      SHARDKV_CLIENT: 127.0.0.1:7410
      SHARDKV_LOCATION: zone-b
    volumes: ["kv-1:/var/lib/shardkv", *config]

  kv-2:
    <<: *container
    network_mode: service:kv-network
    environment:
      <<: *settings
      SHARDKV_NODE: kv-2
      SHARDKV_CLIENT: 127.0.0.1:7420
      SHARDKV_LOCATION: zone-c
    volumes: ["kv-2:/var/lib/shardkv", *config]

volumes:
  kv-0:
  kv-1:
  kv-2:
