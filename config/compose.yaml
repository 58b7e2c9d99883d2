# A cluster of three nodes on one machine. From the repository root:
#
#   docker compose -f config/compose.yaml up --detach
#   docker logs --follow ratelimit-init-1    # ends once the cluster exists
#   docker compose -f config/compose.yaml exec node-1 ratelimitctl status
#   docker compose -f config/compose.yaml exec node-1 cat /etc/ratelimit/certs/admin.token
#
# The console and the HTTP API are at http://127.0.0.1:7480/, and the other nodes' at 7481 and 7482.
# Checks need the token in client.token, which is beside admin.token.
# The cluster follows config/limits.toml. `down` keeps the counts, and `down --volumes` deletes them.
name: ratelimit

x-container: &container
  image: ratelimit
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  entrypoint: [ratelimitd, serve]
  command:
    - --listen=0.0.0.0:7400
    - --http=0.0.0.0:7480
    - --join=node-1:7400,node-2:7400,node-3:7400
    - --data-dir=/var/lib/ratelimit/data
    - --certs=/etc/ratelimit/certs
    - --policies=/etc/ratelimit/config/limits.toml
    - --follow-policies
  depends_on:
    certs: {condition: service_completed_successfully}
  restart: unless-stopped
  # A node hands off its slots before it exits.
  stop_grace_period: 60s

x-environment: &environment
  RATELIMITD_HTTP_TOKEN_FILE: /etc/ratelimit/certs/admin.token
  RATELIMITD_HTTP_TOKENS: '[{ file = "/etc/ratelimit/certs/client.token", role = "client" }]'
  RATELIMIT_CERTS: /etc/ratelimit/certs

x-mounts:
  - &certs certs:/etc/ratelimit/certs:ro
  # Mounts the directory, because a mounted file goes stale when an editor replaces it.
  - &config .:/etc/ratelimit/config:ro

services:
  # Creates the certificate authority, once. Its key stays in a volume that the nodes do not mount.
  # This service and the next write to /var/lib/ratelimit, because a new volume takes the owner of
  # its mount point, and the image's user owns only that directory.
  ca:
    <<: *container
    build: {context: .., dockerfile: config/container/Dockerfile}
    entrypoint: [/bin/sh, -ec]
    command:
      - test -f /var/lib/ratelimit/ca.pem || ratelimitctl certs init --dir /var/lib/ratelimit --force
    volumes: ["ca:/var/lib/ratelimit"]

  # Issues the certificates and the tokens, once. If RENEW is set, it issues the certificates
  # again. Every run copies the revocation list to the nodes.
  certs:
    <<: *container
    entrypoint: [/bin/sh, -ec]
    command:
      - |
        cd /var/lib/ratelimit
        if ls /etc/ratelimit/ca/crl-*.pem 2>/dev/null; then cp /etc/ratelimit/ca/crl-*.pem .; fi
        new_token() { od -An -N32 -tx1 /dev/urandom | tr -d ' \n'; }
        test -s client.token || (umask 077; new_token >client.token)
        if test -s admin.token && ! printenv RENEW >/dev/null; then exit; fi
        ratelimitctl certs node ratelimit --ca /etc/ratelimit/ca --dir . --force \
            --host node-1 --host node-2 --host node-3
        ratelimitctl certs admin operator --ca /etc/ratelimit/ca --dir . --force
        test -s admin.token || (umask 077; new_token >admin.token)
    volumes: ["certs:/var/lib/ratelimit", "ca:/etc/ratelimit/ca"]
    depends_on:
      ca: {condition: service_completed_successfully}

  node-1:
    <<: *node
    environment: {<<: *environment, RATELIMITD_CLUSTER_ADVERTISE: "node-1:7400"}
    volumes: ["node-1:/var/lib/ratelimit", *certs, *config]
    ports: ["127.0.0.1:7480:7480"]

  node-2:
    <<: *node
    environment: {<<: *environment, RATELIMITD_CLUSTER_ADVERTISE: "node-2:7400"}
    volumes: ["node-2:/var/lib/ratelimit", *certs, *config]
    ports: ["127.0.0.1:7481:7480"]

  node-3:
    <<: *node
    environment: {<<: *environment, RATELIMITD_CLUSTER_ADVERTISE: "node-3:7400"}
    volumes: ["node-3:/var/lib/ratelimit", *certs, *config]
    ports: ["127.0.0.1:7482:7480"]

  # Creates the cluster, and does nothing if it exists.
  init:
    <<: *container
    entrypoint: [ratelimitctl]
    command: [cluster, init, "--endpoints=node-1:7400", --certs=/etc/ratelimit/certs]
    volumes: [*certs]
    depends_on: [node-1, node-2, node-3]
    restart: on-failure

volumes:
  ca:
  certs:
  node-1:
  node-2:
  node-3:
