# Run with `promtool test rules deploy/prometheus/alerts.test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'bellows_copies{state="starting"}', values: '1x40'}
      - {series: 'bellows_copies{state="ready"}', values: '3x40'}
      - {series: 'bellows_copies{state="unplaced"}', values: '0x40'}
      - {series: 'bellows_leading', values: '1x40'}
    alert_rule_test:
      - eval_time: 5m
        alertname: BellowsSlowToStart
        exp_alerts:
          - exp_labels: {severity: ticket, state: starting}
            exp_annotations:
              summary: Replicas have been starting for two minutes, and none became ready
              description: The image may still be downloading, or the app may crash. See `bellows replicas` and `bellows logs`.
  - interval: 15s
    input_series:
      - {series: 'bellows_app_trouble{kind="stuck_release"}', values: '1x40'}
      - {series: 'bellows_app_trouble{kind="crash_loop"}', values: '1x9 stale _ 1x9 stale _ 1x6 stale _ 1x9'}
      - {series: 'bellows_nodes{liveness="down"}', values: '1x40'}
      - {series: 'bellows_leading', values: '0x40'}
      - {series: 'up{job="bellows"}', values: '0x40'}
      - {series: 'bellows_certificate_expiry_timestamp_seconds', values: '86400x40'}
      - {series: 'bellows_disk_free_bytes', values: '5x40'}
      - {series: 'bellows_disk_size_bytes', values: '100x40'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="BellowsStuckRelease"}', value: 1}
          - {labels: '{alertname="BellowsNodesDown"}', value: 1}
          - {labels: '{alertname="BellowsNobodyLeads"}', value: 1}
          - {labels: '{alertname="BellowsNoControllerAnswers"}', value: 1}
          - {labels: '{alertname="BellowsCertificateEnds"}', value: 1}
          - {labels: '{alertname="BellowsDiskAlmostFull"}', value: 1}
          - {labels: '{alertname="BellowsCrashLoop"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'bellows_app_trouble{kind="certificate"}', values: '1x40'}
      - {series: 'bellows_certificate_expiry_timestamp_seconds{certificate="acme"}', values: '86400x40'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname=~"BellowsCertificate.*"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="BellowsCertificateFails"}', value: 1}
