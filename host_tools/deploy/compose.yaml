# One node: see docs/operate/containers.md. Your own settings belong in compose.override.yaml.
---
services:
  shoal:
    image: shoal:0.11.0
    build:
      context: ../..
      dockerfile: host_tools/deploy/Containerfile
    container_name: shoal
    restart: unless-stopped
    environment:
      SHOAL_AWAIT_TOKEN: "true"
    # The node serves plain HTTP, so its owner must say who may reach it.
    ports:
      - "${BIND_ADDRESS:?add BIND_ADDRESS=127.0.0.1 to .env, or 0.0.0.0 for plain HTTP on the network}:4589:4589"
    volumes: ["data:/var/lib/shoal"]
    read_only: true
    cap_drop: [ALL]
    # The node gives requests in flight ten seconds.
    stop_grace_period: 30s
    # By default, the log would grow until the disk is full.
    logging:
      driver: json-file
      options: {max-size: 10m}
volumes:
  data:
    name: ${VOLUME:-shoal}
