# One target is enough, because `frogzmq peek --web` exports the metrics of all machines.
scrape_configs:
  - job_name: frogzmq
    scrape_interval: 5s
    static_configs:
      - targets: ["127.0.0.1:29660"]
