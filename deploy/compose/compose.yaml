# Three nodes, Prometheus and Grafana on one machine. See docs/install.md.
name: annulus

x-node: &node
  image: localhost/annulus:0.5.0
  pull_policy: never
  entrypoint: [annulus-start]
  environment:
    ANNULUS_REQUIREPASS: ${ANNULUS_REQUIREPASS:?set the client password in .env}
    ANNULUS_CLUSTER_SECRET: ${ANNULUS_CLUSTER_SECRET:?set a secret of at least 16 characters in .env}
    ANNULUS_JOIN: node-1:16379,node-2:16379,node-3:16379
    BOOTSTRAP_HOST: node-1
    BOOTSTRAP_NODES: "3"
    CLUSTER_CLIENTS: node-2:6379 node-3:6379
  # A node fits itself to this limit. Without one, each would take the machine's memory for its own.
  mem_limit: ${ANNULUS_NODE_MEMORY:-1g}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, curl, --fail, --silent, --output, /dev/null, "http://127.0.0.1:8379/ready"]
    interval: 5s
    timeout: 5s
    start_period: 1m

services:
  node-1:
    <<: *node
    hostname: node-1
    command: [--announce-host, node-1]
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["node-1:/data"]

  node-2:
    <<: *node
    hostname: node-2
    command: [--announce-host, node-2]
    ports: ["127.0.0.1:6380:6379"]
    volumes: ["node-2:/data"]

  node-3:
    <<: *node
    hostname: node-3
    command: [--announce-host, node-3]
    ports: ["127.0.0.1:6381:6379"]
    volumes: ["node-3:/data"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ../../grafana/alerts.yml:/etc/prometheus/alerts.yml:ro,z
      - prometheus:/prometheus

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./datasource.yml:/etc/grafana/provisioning/datasources/annulus.yml:ro,z
      - ../../grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro,z
      - ../../grafana/dashboards:/etc/grafana/dashboards:ro,z
      - grafana:/var/lib/grafana

volumes:
  node-1:
  node-2:
  node-3:
  prometheus:
  grafana:
