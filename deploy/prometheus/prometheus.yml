# List every controller in both jobs: only the leader has the metrics of apps and nodes. /metrics is on the same address as the dashboard (--dashboard).
#   prometheus --config.file=deploy/prometheus/prometheus.yml
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: bellows
    # With `bellows settings add --require-metrics-token`, here and below `url`:
    #   authorization: {credentials_file: /etc/prometheus/bellows-token}
    # From another machine, a token needs `scheme: https` and, in both places:
    #   tls_config: {ca_file: /etc/prometheus/bellows-authority.pem}
    static_configs:
      - targets: ["127.0.0.1:7480"]
  # Finds the agents that run with --metrics.
  - job_name: bellows-agents
    http_sd_configs:
      - url: http://127.0.0.1:7480/targets
