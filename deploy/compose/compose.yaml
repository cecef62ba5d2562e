# Three members on one machine, for development (docs/start/containers.md).
# There is no TLS: every container of this project, and every user of this machine, can read and change all data.
name: mechi

x-member: &member
  image: mechi:0.4.0
  # No registry has this image: `deploy/release image` builds it.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  stop_grace_period: 15s
  healthcheck:
    test: [CMD, mechictl, endpoint, health]
    interval: 5s
    start_period: 1m

x-settings: &settings
  ETCD_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INSECURE_LISTEN: "true"
  ETCD_INSECURE_PEERS: "true"

services:
  m1:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: m1
      ETCD_ADVERTISE_CLIENT_URLS: http://m1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/mechi"]
  m2:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: m2
      ETCD_ADVERTISE_CLIENT_URLS: http://m2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/mechi"]
  m3:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: m3
      ETCD_ADVERTISE_CLIENT_URLS: http://m3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/mechi"]

volumes:
  m1:
  m2:
  m3:
