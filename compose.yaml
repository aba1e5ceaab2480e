# Three nodes, on the ports 6660 to 6662 of this machine. See docs/guides/cluster.md.
#
#   export CLUSTER_SECRET=$(openssl rand -hex 16) ADMIN_PASSWORD=$(openssl rand -hex 16)
#   DOCKER_BUILDKIT=1 docker-compose up -d
#
# That is Debian 12's command. With a newer Docker, write `docker compose up -d`.
# Each node finds its own name in the list, so a container may get another address at its next start.

x-node: &node
  build: .
  # The default profile of newer Docker versions blocks io_uring.
  security_opt: ["seccomp=./deploy/seccomp.json"]
  restart: unless-stopped
  stop_grace_period: 20s
  environment:
    NEEDLETAIL_JOIN: one:6660,two:6660,three:6660
    CLUSTER_SECRET: ${CLUSTER_SECRET:?set it to 16 characters or more}
    ADMIN_PASSWORD: ${ADMIN_PASSWORD:?set the password of the user admin}
    # Your backend signs its tokens with it. If you need it, set it before the first start.
    JWT_SECRET:

services:
  one:
    <<: *node
    ports: ["127.0.0.1:6660:6660"]
    volumes: ["one:/data"]
  two:
    <<: *node
    ports: ["127.0.0.1:6661:6660"]
    volumes: ["two:/data"]
  three:
    <<: *node
    ports: ["127.0.0.1:6662:6660"]
    volumes: ["three:/data"]

volumes:
  one:
  two:
  three:
