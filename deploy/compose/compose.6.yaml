# A six-node cluster on one machine, for evaluation and development:
#
#     docker compose --file deploy/compose/compose.6.yaml up --build --detach --wait
#     docker compose --file deploy/compose/compose.6.yaml exec kv-0 shardkv status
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
# The nodes communicate without TLS on a private network. If 10.74.76.0/24 is in use, replace it
# throughout this file. See docs/deployment.md for TLS and protected.6.yaml for authentication.

name: shardkv-6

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
  SHARDKV_SEEDS: 10.74.76.10:7400,10.74.76.11:7400,10.74.76.12:7400,10.74.76.13:7400,10.74.76.14:7400,10.74.76.15:7400
  SHARDKV_GROUPS: "2"
  SHARDKV_REPLICAS: "3"
  SHARDKV_ENDPOINTS: 10.74.76.10:7400,10.74.76.11:7400,10.74.76.12:7400,10.74.76.13:7400,10.74.76.14:7400,10.74.76.15:7400
  SHARDKV_INSECURE_LISTEN: "true"

services:
  kv-0:
    <<: *node
    hostname: kv-0
    networks: {shardkv: {ipv4_address: 10.74.76.10}}
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7402:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-0
      SHARDKV_CLIENT: 10.74.76.10:7400
      SHARDKV_LOCATION: zone-a
    volumes: ["kv-0:/var/lib/shardkv", *config]

  kv-1:
    <<: *node
    hostname: kv-1
    networks: {shardkv: {ipv4_address: 10.74.76.11}}
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7412:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-1
      SHARDKV_CLIENT: 10.74.76.11:7400
      SHARDKV_LOCATION: zone-b
    volumes: ["kv-1:/var/lib/shardkv", *config]

  kv-2:
    <<: *node
    hostname: kv-2
    networks: {shardkv: {ipv4_address: 10.74.76.12}}
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7422:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-2
      SHARDKV_CLIENT: 10.74.76.12:7400
      SHARDKV_LOCATION: zone-c
    volumes: ["kv-2:/var/lib/shardkv", *config]

  kv-3:
    <<: *node
    hostname: kv-3
    networks: {shardkv: {ipv4_address: 10.74.76.13}}
    ports: ["127.0.0.1:7430:7400", "127.0.0.1:7432:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-3
      SHARDKV_CLIENT: 10.74.76.13:7400
      SHARDKV_LOCATION: zone-a
    volumes: ["kv-3:/var/lib/shardkv", *config]

  kv-4:
    <<: *node
    hostname: kv-4
    networks: {shardkv: {ipv4_address: 10.74.76.14}}
    ports: ["127.0.0.1:7440:7400", "127.0.0.1:7442:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-4
      SHARDKV_CLIENT: 10.74.76.14:7400
      SHARDKV_LOCATION: zone-b
    volumes: ["kv-4:/var/lib/shardkv", *config]

  kv-5:
    <<: *node
    hostname: kv-5
    networks: {shardkv: {ipv4_address: 10.74.76.15}}
    ports: ["127.0.0.1:7450:7400", "127.0.0.1:7452:7402"]
    environment:
      <<: *settings
      SHARDKV_NODE: kv-5
      SHARDKV_CLIENT: 10.74.76.15:7400
      SHARDKV_LOCATION: zone-c
    volumes: ["kv-5:/var/lib/shardkv", *config]

networks:
  shardkv:
    ipam: {config: [{subnet: 10.74.76.0/24}]}

volumes:
  kv-0:
  kv-1:
  kv-2:
  kv-3:
  kv-4:
  kv-5:
