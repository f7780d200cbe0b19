# A three-node cluster on one machine, for evaluation and development:
#
#     docker compose up --build --detach --wait       # from the repository root, through compose.yaml
#     docker compose exec kv-0 shardkv status
#     curl --request PUT --header 'Content-Type: application/octet-stream' --data-binary hello \
#         http://127.0.0.1:7402/kv/greeting
#
# Each node is assigned a zone to demonstrate replica placement across failure domains, although all
# nodes run on this machine.
#
# The client and HTTP ports are published on the host's loopback interface with the same port
# numbers as `shardkv up`, so `shardkv.connect("127.0.0.1:7400")` works. The client then connects to
# the nodes' fixed addresses, which the host can reach with Docker Engine on Linux. With Docker
# Desktop or rootless Docker, use compose.desktop.yaml.
#
# The nodes communicate without TLS on a private network. If 10.74.74.0/24 is in use, replace it
# throughout this file. See docs/deployment.md for TLS and protected.3.yaml for authentication.

name: shardkv-3

x-node: &node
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
  stop_signal: SIGTERM
  stop_grace_period: 15s

# After editing config.yaml, run `docker compose restart`.
x-config: &config ../../config.yaml:/etc/shardkv/config.yaml:ro

x-settings: &settings
  SHARDKV_CONFIG: /etc/shardkv/config.yaml
  SHARDKV_SEEDS: 10.74.74.10:7400,10.74.74.11:7400,10.74.74.12:7400
  SHARDKV_GROUPS: "1"
  SHARDKV_REPLICAS: "3"
  SHARDKV_ENDPOINTS: 10.74.74.10:7400,10.74.74.11:7400,10.74.74.12:7400
  SHARDKV_INSECURE_LISTEN: "true"

services:
  kv-0:
    <<: *node
    hostname: kv-0
    networks: {shardkv: {ipv4_address: 10.74.74.10}}
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7402:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-0
      SHARDKV_CLIENT: 10.74.74.10:7400
      SHARDKV_LOCATION: zone-a
    volumes: ["kv-0:/var/lib/shardkv", *config]

  kv-1:
    <<: *node
    hostname: kv-1
    networks: {shardkv: {ipv4_address: 10.74.74.11}}
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7412:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-1
      SHARDKV_CLIENT: 10.74.74.11:7400
      SHARDKV_LOCATION: zone-b
    volumes: ["kv-1:/var/lib/shardkv", *config]

  kv-2:
    <<: *node
    hostname: kv-2
    networks: {shardkv: {ipv4_address: 10.74.74.12}}
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7422:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-2
      SHARDKV_CLIENT: 10.74.74.12:7400
      SHARDKV_LOCATION: zone-c
    volumes: ["kv-2:/var/lib/shardkv", *config]

networks:
  shardkv:
    ipam: {config: [{subnet: 10.74.74.0/24}]}

volumes:
  kv-0:
  kv-1:
  kv-2:
