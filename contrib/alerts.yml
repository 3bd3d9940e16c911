# Alert rules for Prometheus: see docs/watching.md. The first expects the job to be named gyre.
groups:
  - name: gyre
    rules:
      - alert: GyreNodeDown
        expr: up{job="gyre"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Start it. After tombstone-grace it would come back empty.

      - alert: GyreUnhealthy
        expr: gyre_health{state!="ok"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is {{ $labels.state }}"
          description: gyre status says why.

      - alert: GyrePeerDown
        expr: count without (peer) (gyre_peer_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not reach {{ $value }} of its peers"
          description: gyre status names them. If they run, look at the network.

      - alert: GyreOperationsFail
        expr: sum without (operation, consistency, outcome) (rate(gyre_operations_total{outcome!="done"}[5m]))
          / sum without (operation, consistency, outcome) (rate(gyre_operations_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its operations"
          description: Replicas are down, slow or overloaded. See gyre top.

      - alert: GyreDiskLow
        expr: gyre_disk_free_bytes < 2 * gyre_disk_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: Make room. Below the reserve the node takes no writes.

      - alert: GyreDiskFull
        expr: gyre_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no writes"
          description: Make room on its disk.

      - alert: GyreDiskDamaged
        expr: increase(gyre_damage_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has read damaged blocks"
          description: The node mends itself. Replace the disk.

      - alert: GyreClockWrong
        expr: gyre_clock_agreed == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not go by its own clock"
          description: Set the clock right.

      - alert: GyreRepairBehind
        expr: gyre_repair_oldest_unverified_seconds > 6 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has slots that were not compared for {{ $value | humanizeDuration }}"
          description: See whom gyre repair status names.

      - alert: GyreHintsDropped
        expr: increase(gyre_hints_total{event="dropped"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops hints"
          description: Start the node that is down. Repair gives it what it has missed.

      - alert: GyreSiblingsMerged
        expr: increase(gyre_siblings_merged_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops concurrent values"
          description: Writers with contexts do not merge. See docs/siblings.md.
