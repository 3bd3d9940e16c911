# For `promtool test rules`: every alert fires for the faulty node, and none for the healthy one.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="healthy", job="gyre"}', values: '1x30'}
      - {series: 'up{instance="faulty", job="gyre"}', values: '0x30'}
      - {series: 'gyre_health{instance="healthy", state="unavailable"}', values: '0x30'}
      - {series: 'gyre_health{instance="faulty", state="unavailable"}', values: '1x30'}
      - {series: 'gyre_peer_up{instance="healthy", peer="p"}', values: '1x30'}
      - {series: 'gyre_peer_up{instance="faulty", peer="p"}', values: '0x30'}
      - {series: 'gyre_operations_total{instance="healthy", outcome="done"}', values: '0+1000x30'}
      - {series: 'gyre_operations_total{instance="faulty", outcome="done"}', values: '0+1000x30'}
      - {series: 'gyre_operations_total{instance="healthy", outcome="timeout"}', values: '0+1x30'}
      - {series: 'gyre_operations_total{instance="faulty", outcome="timeout"}', values: '0+50x30'}
      - {series: 'gyre_disk_reserve_bytes{instance="healthy"}', values: '100x30'}
      - {series: 'gyre_disk_reserve_bytes{instance="faulty"}', values: '100x30'}
      - {series: 'gyre_disk_free_bytes{instance="healthy"}', values: '201x30'}
      - {series: 'gyre_disk_free_bytes{instance="faulty"}', values: '199x30'}
      - {series: 'gyre_disk_full{instance="healthy"}', values: '0x30'}
      - {series: 'gyre_disk_full{instance="faulty"}', values: '1x30'}
      - {series: 'gyre_corruption_errors_total{instance="healthy"}', values: '3x30'}
      - {series: 'gyre_corruption_errors_total{instance="faulty"}', values: '0+1x30'}
      - {series: 'gyre_clock_trusted{instance="healthy"}', values: '1x30'}
      - {series: 'gyre_clock_trusted{instance="faulty"}', values: '0x30'}
      - {series: 'gyre_repair_age_seconds{instance="healthy"}', values: '600x30'}
      - {series: 'gyre_repair_age_seconds{instance="faulty"}', values: '30000x30'}
      - {series: 'gyre_hints_total{instance="healthy", event="dropped"}', values: '3x30'}
      - {series: 'gyre_hints_total{instance="faulty", event="dropped"}', values: '0+1x30'}
      - {series: 'gyre_sibling_limit_exceeded_total{instance="healthy"}', values: '3x30'}
      - {series: 'gyre_sibling_limit_exceeded_total{instance="faulty"}', values: '0+1x30'}
      - {series: 'gyre_health{instance="healthy", state="degraded"}', values: '0x30'}
      - {series: 'gyre_health{instance="faulty", state="degraded"}', values: '1x30'}
      - {series: 'gyre_tls_certificate_expiry_timestamp_seconds{instance="healthy"}', values: '2000000x30'}
      - {series: 'gyre_tls_certificate_expiry_timestamp_seconds{instance="faulty"}', values: '1000000x30'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="faulty"}', value: 13}
  - interval: 1m
    input_series:
      - {series: 'gyre_last_backup_timestamp_seconds{job="healthy", instance="old"}', values: '100000x2300'}
      - {series: 'gyre_last_backup_timestamp_seconds{job="healthy", instance="new"}', values: '0x2300'}
      - {series: 'gyre_last_backup_timestamp_seconds{job="faulty", instance="old"}', values: '0x2300'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertstate="firing"})
        eval_time: 37h
        exp_samples:
          - {labels: '{job="faulty"}', value: 1}
  - interval: 1m
    input_series:
      - {series: 'gyre_datacenter_lag_seconds{instance="healthy", datacenter="west"}', values: '0.1x5'}
      - {series: 'gyre_datacenter_lag_seconds{instance="faulty", datacenter="west"}', values: '0+60x5'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{instance="faulty"}', value: 1}
