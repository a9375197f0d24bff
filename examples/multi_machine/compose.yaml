# A coordinator and three hospitals, in containers on one machine. This file has not been run with
# Docker.
#
#   docker compose up --detach coordinator
#
# Once its log says that it is ready, give each hospital its invitation, and start a run:
#
#   mkdir -m 700 invitations
#   for name in a b c; do docker compose cp coordinator:/data/hospital-$name.invite invitations; done
#   docker compose up --detach
#   docker compose exec coordinator flwr-gossip run /app \
#     --run-config 'strategy="gossip" num-nodes=3 local-updates=150 evaluations=2'
#
# Containers reach each other under their service names. On real machines, run one service on each,
# give the machines' addresses instead, and publish the ports.
x-image: &image
  build:
    context: ../..
    dockerfile: examples/multi_machine/Dockerfile
  restart: unless-stopped
  init: true
  stop_grace_period: 1m

x-hospital: &hospital
  <<: *image
  depends_on: [coordinator]
  # A ClientApp passes the messages of secure sums to its peer through shared memory.
  shm_size: 4gb

services:
  coordinator:
    <<: *image
    command: flwr-gossip coordinator coordinator --sites hospital-a,hospital-b,hospital-c
    volumes: ["coordinator:/data", "../quickstart:/app:ro"]
  hospital-a:
    <<: *hospital
    command: flwr-gossip join /run/secrets/hospital-a --any-app --advertise hospital-a:9400
    secrets: [hospital-a]
    volumes: ["hospital-a:/data"]
  hospital-b:
    <<: *hospital
    command: flwr-gossip join /run/secrets/hospital-b --any-app --advertise hospital-b:9400
    secrets: [hospital-b]
    volumes: ["hospital-b:/data"]
  hospital-c:
    <<: *hospital
    command: flwr-gossip join /run/secrets/hospital-c --any-app --advertise hospital-c:9400
    secrets: [hospital-c]
    volumes: ["hospital-c:/data"]

volumes:
  coordinator:
  hospital-a:
  hospital-b:
  hospital-c:

secrets:
  hospital-a: {file: invitations/hospital-a.invite}
  hospital-b: {file: invitations/hospital-b.invite}
  hospital-c: {file: invitations/hospital-c.invite}
