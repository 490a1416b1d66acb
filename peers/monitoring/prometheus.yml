# One target is enough, because `frogzmq peek --web` exports the metrics of all machines.
scrape_configs:
  - job_name: frogzmq
    scrape_interval: 5s
    authorization:
      credentials_file: /run/secrets/metrics_token  # has the output of `frogzmq peek --metrics-token`
    static_configs:
      - targets: ["127.0.0.1:29660"]
