# Three members and the console on one machine: see docs/guides/docker.md.
# There is no TLS or authentication, so the ports are published only on 127.0.0.1.
# The health check of every container is part of the image.
name: keydeck

x-container: &container
  image: localhost/keydeck
  pull_policy: never # the service `console` builds it
  user: keydeck
  restart: unless-stopped
  stop_grace_period: 30s

x-member-settings: &member-settings
  ETCD_DATA_DIR: /var/lib/etcd/data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  # The health check uses this address, so it keeps working when clients need certificates.
  ETCD_LISTEN_METRICS_URLS: http://127.0.0.1:2381
  ETCD_INITIAL_CLUSTER: keydeck-1=http://keydeck-1:2380,keydeck-2=http://keydeck-2:2380,keydeck-3=http://keydeck-3:2380
  ETCD_AUTO_COMPACTION_RETENTION: 24h
  ETCD_AUTO_COMPACTION_RETENTION_MIN: 5m

services:
  keydeck-1:
    <<: *container
    environment:
      <<: *member-settings
      ETCD_NAME: keydeck-1
      ETCD_ADVERTISE_CLIENT_URLS: http://keydeck-1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://keydeck-1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["keydeck-1:/var/lib/etcd"]

  keydeck-2:
    <<: *container
    environment:
      <<: *member-settings
      ETCD_NAME: keydeck-2
      ETCD_ADVERTISE_CLIENT_URLS: http://keydeck-2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://keydeck-2:2380
    ports: ["127.0.0.1:2389:2379"]
    volumes: ["keydeck-2:/var/lib/etcd"]

  keydeck-3:
    <<: *container
    environment:
      <<: *member-settings
      ETCD_NAME: keydeck-3
      ETCD_ADVERTISE_CLIENT_URLS: http://keydeck-3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://keydeck-3:2380
    ports: ["127.0.0.1:2399:2379"]
    volumes: ["keydeck-3:/var/lib/etcd"]

  console:
    <<: *container
    build:
      context: ..
      dockerfile: deploy/image/Dockerfile
    command:
      - keydeck
      - serve
      - --no-member
      - --console-host=0.0.0.0
      - --endpoints=http://keydeck-1:2379,http://keydeck-2:2379,http://keydeck-3:2379
    ports: ["127.0.0.1:8000:8000"]
    volumes: ["console:/var/lib/keydeck"]

volumes:
  keydeck-1:
  keydeck-2:
  keydeck-3:
  console:
