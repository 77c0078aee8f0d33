# Three nodes of a secure cluster on one host, to try XSAN. See docs/operations/containers.md.
#
#   docker compose -f deploy/compose.yaml up
name: xsan

x-node: &node
  image: xsan:0.6.0
  pull_policy: never
  # The engine may give a container another address at each start. The nodes find each other by name.
  entrypoint:
    - bash
    - -c
    # A new joiner gets its token through the socket of the founder.
    - >-
      if [ -d /run/founder ] && [ ! -e /var/lib/xsan/security ]; then
      (until XSAN_RUN_DIR=/run/founder xsan-cli token create --out /tmp/token; do sleep 1; done) >/dev/null 2>&1 & fi;
      exec xsan-node --cluster-id xsan-compose --node-id "$$HOSTNAME" --bind-ip "$$(hostname -i)"
      --peers node-1,node-2,node-3 --probe-address 127.0.0.1:8081 "$$@"
    - xsan-node
  cap_add: [IPC_LOCK]
  security_opt: [seccomp=seccomp.json]
  healthcheck:
    test: [CMD, curl, --fail, --silent, --show-error, "http://127.0.0.1:8081/readyz"]
    interval: 5s
    start_period: 2m
  restart: unless-stopped
  stop_grace_period: 35s

# The ports are those of commands, S3, the page and NBD.
services:
  node-1:
    <<: *node
    build:
      context: ..
      dockerfile: deploy/Containerfile
    hostname: node-1
    command: [--init-cluster]
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:9000:9000", "127.0.0.1:9080:9080", "127.0.0.1:10809:10809"]
    volumes: ["node-1:/var/lib/xsan", "founder:/run/xsan", "./compose-node.conf:/etc/xsan/node.conf:ro,z"]

  node-2:
    <<: *node
    hostname: node-2
    command: [--join-cluster, --token-file, /tmp/token]
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:9002:9000", "127.0.0.1:9082:9080", "127.0.0.1:10812:10809"]
    volumes: ["node-2:/var/lib/xsan", "founder:/run/founder", "./compose-node.conf:/etc/xsan/node.conf:ro,z"]

  node-3:
    <<: *node
    hostname: node-3
    command: [--join-cluster, --token-file, /tmp/token]
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:9003:9000", "127.0.0.1:9083:9080", "127.0.0.1:10813:10809"]
    volumes: ["node-3:/var/lib/xsan", "founder:/run/founder", "./compose-node.conf:/etc/xsan/node.conf:ro,z"]

volumes:
  founder:
  node-1:
  node-2:
  node-3:
