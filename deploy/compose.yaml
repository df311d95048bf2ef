# Three nodes on one machine, for programs in the same network:
#
#     podman load -i dist/ringkv-*-image.tar     (or docker load)
#     podman-compose -f deploy/compose.yaml up   (or docker compose)
#
# Programs use KVSTORE_URL=kv://n1,n2,n3. There are no certificates and no tokens: who is in the network
# may do everything. From this machine, only n1's HTTP port can be reached: http://127.0.0.1:8401.

x-node: &node
  image: ringkv
  pull_policy: never  # no registry has this image
  restart: unless-stopped
  stop_grace_period: 30s

x-cluster: &cluster
  KVSTORE_FOUNDERS: n1:7401,n2:7401,n3:7401
  KVSTORE_INSECURE: "true"

services:
  n1:
    <<: *node
    environment:
      <<: *cluster
      KVSTORE_NAME: n1
      KVSTORE_ADVERTISED_ADDRESS: n1:7401
    ports: ["127.0.0.1:8401:8401"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    environment:
      <<: *cluster
      KVSTORE_NAME: n2
      KVSTORE_ADVERTISED_ADDRESS: n2:7401
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment:
      <<: *cluster
      KVSTORE_NAME: n3
      KVSTORE_ADVERTISED_ADDRESS: n3:7401
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
