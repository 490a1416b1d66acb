# Prometheus and Grafana for `frogzmq peek --web` on this machine. Run
#   METRICS_TOKEN=$(frogzmq peek --metrics-token) docker compose up -d
# and open http://127.0.0.1:3000. Both containers use the host network and listen on loopback only.
name: frogzmq
services:
  prometheus:
    image: prom/prometheus:v3.5.0
    network_mode: host
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.listen-address=127.0.0.1:9090
      # Without this, any web page that is open in a browser on this machine can read the metrics.
      - --web.cors.origin=http://127[.]0[.]0[.]1:9090
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - samples:/prometheus
    secrets:
      - metrics_token
  grafana:
    image: grafana/grafana:12.1.0
    network_mode: host
    restart: unless-stopped
    environment:
      GF_SERVER_HTTP_ADDR: 127.0.0.1
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/frogzmq.json
    volumes:
      - ./datasource.yml:/etc/grafana/provisioning/datasources/frogzmq.yml:ro
      - ./dashboard.json:/etc/grafana/frogzmq.json:ro
volumes:
  samples:
secrets:
  metrics_token:
    environment: METRICS_TOKEN  # The container's user could not read the private file.
