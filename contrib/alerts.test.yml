# For `promtool test rules`: every alert fires for the node that is ill, and none for the one that is well.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="well", job="gyre"}', values: '1x30'}
      - {series: 'up{instance="ill", job="gyre"}', values: '0x30'}
      - {series: 'gyre_health{instance="well", state="unavailable"}', values: '0x30'}
      - {series: 'gyre_health{instance="ill", state="unavailable"}', values: '1x30'}
      - {series: 'gyre_peer_up{instance="well", peer="p"}', values: '1x30'}
      - {series: 'gyre_peer_up{instance="ill", peer="p"}', values: '0x30'}
      - {series: 'gyre_operations_total{instance="well", outcome="done"}', values: '0+1000x30'}
      - {series: 'gyre_operations_total{instance="ill", outcome="done"}', values: '0+1000x30'}
      - {series: 'gyre_operations_total{instance="well", outcome="timeout"}', values: '0+1x30'}
      - {series: 'gyre_operations_total{instance="ill", outcome="timeout"}', values: '0+50x30'}
      - {series: 'gyre_disk_reserve_bytes{instance="well"}', values: '100x30'}
      - {series: 'gyre_disk_reserve_bytes{instance="ill"}', values: '100x30'}
      - {series: 'gyre_disk_free_bytes{instance="well"}', values: '201x30'}
      - {series: 'gyre_disk_free_bytes{instance="ill"}', values: '199x30'}
      - {series: 'gyre_disk_full{instance="well"}', values: '0x30'}
      - {series: 'gyre_disk_full{instance="ill"}', values: '1x30'}
      - {series: 'gyre_damage_errors_total{instance="well"}', values: '3x30'}
      - {series: 'gyre_damage_errors_total{instance="ill"}', values: '0+1x30'}
      - {series: 'gyre_clock_agreed{instance="well"}', values: '1x30'}
      - {series: 'gyre_clock_agreed{instance="ill"}', values: '0x30'}
      - {series: 'gyre_repair_oldest_unverified_seconds{instance="well"}', values: '600x30'}
      - {series: 'gyre_repair_oldest_unverified_seconds{instance="ill"}', values: '30000x30'}
      - {series: 'gyre_hints_total{instance="well", event="dropped"}', values: '3x30'}
      - {series: 'gyre_hints_total{instance="ill", event="dropped"}', values: '0+1x30'}
      - {series: 'gyre_siblings_merged_total{instance="well"}', values: '3x30'}
      - {series: 'gyre_siblings_merged_total{instance="ill"}', values: '0+1x30'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{instance="ill"}', value: 11}
