# Sites with open ports and a CA for the peers, in containers on one machine. Unlike in
# docs/coordinator.md, there is no relay and no self-made key, and one CA signs for both the
# SuperLink and the peers. This file has not been run with Docker.
#
#   ./certificates.sh certificates superlink coordinator localhost 127.0.0.1
#   for name in a b c; do ./certificates.sh certificates hospital-$name hospital-$name; done
#   docker compose up --detach
#
# Once the SuperLink runs, register the hospitals, which restart until then, and start a run:
#
#   for name in a b c; do
#     docker compose exec superlink flwr supernode register /run/secrets/hospital-$name.auth.pub hospitals
#   done
#   docker compose exec superlink flwr run /app hospitals --stream \
#     --run-config 'strategy="gossip" num-nodes=3 local-updates=150 evaluations=2'
#
# The certificates have the service names, because containers reach each other under these. On real
# machines, run one hospital on each, with the machine's address in --advertise, and publish the port
# ("9400:9400").
x-image: &image
  build:
    context: ../..
    dockerfile: examples/multi_machine/Dockerfile
  restart: unless-stopped

x-hospital: &hospital
  <<: *image
  depends_on: [superlink]
  # A ClientApp passes large models to its peer through shared memory.
  shm_size: 4gb
  entrypoint:
    - sh
    - -c
    - >-
      exec flwr-gossip supernode --listen 0.0.0.0:9400 --advertise $$NAME:9400 --store /models
      --ssl-certfile /run/secrets/$$NAME.pem --ssl-keyfile /run/secrets/$$NAME.key
      --ssl-ca-certfile /run/secrets/ca.pem
      -- --superlink coordinator:8000 --root-certificates /run/secrets/ca.pem
      --auth-supernode-private-key /run/secrets/$$NAME.auth
      --node-config "partition-id=$$PARTITION num-partitions=3"

services:
  coordinator:
    <<: *image
    ports: ["8000:8000"]
    secrets:
      - &ca {source: ca.pem, target: /etc/flower/ca.pem}
      - &certificate {source: superlink.pem, target: /etc/flower/superlink.pem}
      - &key {source: superlink.key, target: /etc/flower/superlink.key}
    volumes: ["./nginx.conf:/etc/nginx/conf.d/flower.conf:ro"]
    entrypoint: [nginx, -g, "daemon off;"]
  superlink:
    <<: *image
    # It shares the loopback interface of nginx, so no other container can start a run. If you
    # restart that container, restart this one too.
    network_mode: service:coordinator
    environment: {FLWR_HOME: /var/lib/flower, FLWR_TELEMETRY_ENABLED: "0", FLWR_DISABLE_UPDATE_CHECK: "1"}
    working_dir: /var/lib/flower
    secrets:
      - *ca
      - *certificate
      - *key
      - hospital-a.auth.pub
      - hospital-b.auth.pub
      - hospital-c.auth.pub
    volumes:
      - superlink:/var/lib/flower
      - ./config.toml:/var/lib/flower/config.toml:ro
      - ../quickstart:/app:ro
    entrypoint: [flower-superlink, --host, 127.0.0.1, --port, "8001"]
    command:
      - --enable-supernode-auth
      - --database=/var/lib/flower/superlink.db
      - --ssl-certfile=/etc/flower/superlink.pem
      - --ssl-keyfile=/etc/flower/superlink.key
      - --ssl-ca-certfile=/etc/flower/ca.pem
  hospital-a:
    <<: *hospital
    environment: {NAME: hospital-a, PARTITION: "0", FLWR_TELEMETRY_ENABLED: "0", FLWR_DISABLE_UPDATE_CHECK: "1"}
    secrets: [ca.pem, hospital-a.pem, hospital-a.key, hospital-a.auth]
    volumes: ["hospital-a:/models"]
  hospital-b:
    <<: *hospital
    environment: {NAME: hospital-b, PARTITION: "1", FLWR_TELEMETRY_ENABLED: "0", FLWR_DISABLE_UPDATE_CHECK: "1"}
    secrets: [ca.pem, hospital-b.pem, hospital-b.key, hospital-b.auth]
    volumes: ["hospital-b:/models"]
  hospital-c:
    <<: *hospital
    environment: {NAME: hospital-c, PARTITION: "2", FLWR_TELEMETRY_ENABLED: "0", FLWR_DISABLE_UPDATE_CHECK: "1"}
    secrets: [ca.pem, hospital-c.pem, hospital-c.key, hospital-c.auth]
    volumes: ["hospital-c:/models"]

volumes:
  superlink:
  hospital-a:
  hospital-b:
  hospital-c:

# Each container gets only its own private keys, and none gets ca.key.
secrets:
  ca.pem: {file: certificates/ca.pem}
  superlink.pem: {file: certificates/superlink.pem}
  superlink.key: {file: certificates/superlink.key}
  hospital-a.pem: {file: certificates/hospital-a.pem}
  hospital-a.key: {file: certificates/hospital-a.key}
  hospital-a.auth: {file: certificates/hospital-a.auth}
  hospital-a.auth.pub: {file: certificates/hospital-a.auth.pub}
  hospital-b.pem: {file: certificates/hospital-b.pem}
  hospital-b.key: {file: certificates/hospital-b.key}
  hospital-b.auth: {file: certificates/hospital-b.auth}
  hospital-b.auth.pub: {file: certificates/hospital-b.auth.pub}
  hospital-c.pem: {file: certificates/hospital-c.pem}
  hospital-c.key: {file: certificates/hospital-c.key}
  hospital-c.auth: {file: certificates/hospital-c.auth}
  hospital-c.auth.pub: {file: certificates/hospital-c.auth.pub}
