# Three peers on one machine. See docs/deployment.md, "Docker Compose".
x-peer: &peer
  build:
    context: ../..
    dockerfile: examples/tickets/Dockerfile
  # Only their owner can read the keys, and group 0 can write to the volume.
  user: "${KEYS_UID:?set it to the owner of cluster/keys, with export KEYS_UID=$$(id -u)}:0"
  read_only: true
  # Commands such as `zmqraft state` download the cluster's history to a temporary file.
  tmpfs: [/tmp]
  cap_drop: [ALL]
  # See docs/sizing.md, "Peak memory".
  mem_limit: 2g
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8050/readyz')"]
    interval: 5s
    start_period: 1m

services:
  a:
    <<: *peer
    environment: {ZMQRAFT_ID: a}
    ports: ["127.0.0.1:8001:8000", "127.0.0.1:8051:8050"]
    volumes: ["./cluster:/etc/zmqraft:ro", "a:/var/lib/tickets"]
  b:
    <<: *peer
    environment: {ZMQRAFT_ID: b}
    ports: ["127.0.0.1:8002:8000", "127.0.0.1:8052:8050"]
    volumes: ["./cluster:/etc/zmqraft:ro", "b:/var/lib/tickets"]
  c:
    <<: *peer
    environment: {ZMQRAFT_ID: c}
    ports: ["127.0.0.1:8003:8000", "127.0.0.1:8053:8050"]
    volumes: ["./cluster:/etc/zmqraft:ro", "c:/var/lib/tickets"]

volumes:
  a:
  b:
  c:
