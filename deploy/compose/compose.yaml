# Three nodes with S3, PostgreSQL, Prometheus and Grafana on one machine (deploy/compose/README.md):
#   docker compose up --detach --build
name: distroml

x-podman: {in_pod: false}

x-distroml: &distroml
  image: distroml
  read_only: true
  tmpfs: ["/tmp:exec,mode=1777"]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-server: &server
  restart: unless-stopped
  stop_grace_period: 60s # a node may need 42 s to move or save its ranks
  depends_on:
    make-secrets: {condition: service_completed_successfully}

x-node: &node
  <<: [*distroml, *server]
  pull_policy: never # make-secrets builds it
  shm_size: ${SHM_SIZE:-8gb} # a limit, for data loaders: deploy/image/README.md
  environment:
    DISTROML_PEERS: a=a:7101,b=b:7101,c=c:7101
    DISTROML_LISTEN: 0.0.0.0:7101
    DISTROML_HTTP: 0.0.0.0:8101
    DISTROML_SLOTS: ${SLOTS:-2}
    DISTROML_ELECTION_TIMEOUT_MS: "1000" # all share one disk and the same processors, so pauses are longer
    DISTROML_HTTPS: "true"
    DISTROML_TLS_CA: /run/secrets/distroml/ca.crt
    DISTROML_TLS_CERT: /run/secrets/distroml/node.crt
    DISTROML_TLS_KEY: /run/secrets/distroml/node.key
    DISTROML_ADMIN_TOKEN_FILE: /run/secrets/distroml/admin-token
    DISTROML_S3_ENDPOINT: http://s3:8333
    DISTROML_S3_REGION: us-east-1
    DISTROML_S3_CREDENTIALS_FILE: /run/secrets/distroml/s3-credentials
    DISTROML_DATABASE_URL: postgresql://distroml@postgres:5432/distroml
    DISTROML_DATABASE_PASSWORD_FILE: /run/secrets/distroml/postgres-password

# Runs at each start and ends. It is root to give each service files that only its user can read.
x-setup: &setup
  <<: *distroml
  user: "0:0"
  cap_add: [CHOWN, DAC_OVERRIDE]
  entrypoint: [tini, --, python]
  healthcheck: {disable: true}
  volumes:
    - ./setup:/setup:ro,z
    - secrets:/secrets/originals
    - secrets-a:/secrets/a
    - secrets-b:/secrets/b
    - secrets-c:/secrets/c
    - secrets-cli:/secrets/cli
    - secrets-grafana:/secrets/grafana
    - secrets-postgres:/secrets/postgres
    - secrets-prometheus:/secrets/prometheus
    - secrets-s3:/secrets/s3

services:
  make-secrets:
    <<: *setup
    build: {context: ../.., dockerfile: deploy/image/Dockerfile}
    command: [/setup/make_secrets.py]
    network_mode: none

  # It waits by itself for what it needs: Podman can fail to start a chain of containers that end.
  configure:
    <<: *setup
    pull_policy: never
    command: [/setup/configure.py]

  a:
    <<: *node
    hostname: a
    command: [--name=a, "--http-url=https://localhost:${PORT_A:-8101}"]
    ports: ["127.0.0.1:${PORT_A:-8101}:8101"]
    volumes: ["node-a:/var/lib/distroml", "secrets-a:/run/secrets/distroml:ro"]

  b:
    <<: *node
    hostname: b
    command: [--name=b, "--http-url=https://localhost:${PORT_B:-8102}"]
    ports: ["127.0.0.1:${PORT_B:-8102}:8101"]
    volumes: ["node-b:/var/lib/distroml", "secrets-b:/run/secrets/distroml:ro"]

  c:
    <<: *node
    hostname: c
    command: [--name=c, "--http-url=https://localhost:${PORT_C:-8103}"]
    ports: ["127.0.0.1:${PORT_C:-8103}:8101"]
    volumes: ["node-c:/var/lib/distroml", "secrets-c:/run/secrets/distroml:ro"]

  # The command line, as an admin: docker compose run --rm cli jobs
  cli:
    <<: *distroml
    pull_policy: never
    profiles: [cli]
    entrypoint: [tini, --, distroml]
    healthcheck: {disable: true}
    working_dir: /jobs
    environment:
      DISTROML_URL: https://a:8101,https://b:8101,https://c:8101
      DISTROML_CA_FILE: /run/secrets/distroml/ca.crt
      DISTROML_TOKEN_FILE: /run/secrets/distroml/admin-token
    volumes: ["./jobs:/jobs:ro,z", "secrets-cli:/run/secrets/distroml:ro"]

  s3:
    <<: *server
    image: chrislusf/seaweedfs:4.18
    command:
      - server
      - -dir=/data
      - -ip=127.0.0.1 # its master, volume server and filer ask for no credentials
      - -master.telemetry=false
      - -master.volumePreallocate=false
      - -master.volumeSizeLimitMB=256
      - -volume.max=4096 # an upper limit; volumes are made as they are needed
      - -volume.preStopSeconds=0
      - -s3
      - -s3.ip.bind=0.0.0.0
      - -s3.port.iceberg=0
      - -s3.config=/run/secrets/distroml/identities.json
    volumes: ["s3:/data", "secrets-s3:/run/secrets/distroml:ro"]

  postgres:
    <<: *server
    image: postgres:17
    environment:
      POSTGRES_USER: distroml
      POSTGRES_PASSWORD_FILE: /run/secrets/distroml/password
    ports: ["127.0.0.1:${PORT_POSTGRES:-15432}:5432"]
    volumes: ["postgres:/var/lib/postgresql/data", "secrets-postgres:/run/secrets/distroml:ro"]

  # It has no published port, because it shows all projects without a password. Use Grafana's Explore.
  prometheus:
    <<: *server
    image: prom/prometheus:v3.13.0
    depends_on:
      make-secrets: {condition: service_completed_successfully}
      configure: {condition: service_completed_successfully}
    volumes:
      - ../monitoring/prometheus:/etc/prometheus:ro,z
      - ./nodes.yml:/etc/prometheus/nodes.yml:ro,z
      - prometheus:/prometheus
      - secrets-prometheus:/run/secrets/distroml:ro

  grafana:
    <<: *server
    image: grafana/grafana:13.2.0
    environment:
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/distroml.json
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/distroml/password
      PROMETHEUS_URL: http://prometheus:9090
    ports: ["127.0.0.1:${PORT_GRAFANA:-3000}:3000"]
    volumes:
      - ../monitoring/grafana/provisioning:/etc/grafana/provisioning:ro,z
      - ../monitoring/grafana/dashboards:/etc/grafana/dashboards:ro,z
      - grafana:/var/lib/grafana
      - secrets-grafana:/run/secrets/distroml:ro

volumes:
  grafana:
  node-a:
  node-b:
  node-c:
  postgres:
  prometheus:
  s3:
  secrets:
  secrets-a:
  secrets-b:
  secrets-c:
  secrets-cli:
  secrets-grafana:
  secrets-postgres:
  secrets-prometheus:
  secrets-s3:
