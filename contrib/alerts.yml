# Prometheus alerting rules; see docs/monitoring.md. GyreNodeDown expects the scrape job to be named gyre.
groups:
  - name: gyre
    rules:
      - alert: GyreNodeDown
        expr: up{job="gyre"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding to scrapes"
          description: Restart the node. If it stays down for longer than tombstone-grace, it must rejoin empty.

      - alert: GyreUnhealthy
        expr: gyre_health{state!~"ok|degraded"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is {{ $labels.state }}"
          description: Run gyre status to see the reason.

      - alert: GyreDegraded
        expr: gyre_health{state="degraded"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports under-replicated ranges"
          description: Run gyre status to see which replicas are down, full or restoring their data.

      - alert: GyreCertificateExpiring
        expr: gyre_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires within two weeks"
          description: Replace the file. The node loads it without a restart.

      - alert: GyreBackupMissing
        expr: time() - max without (instance, pod) (gyre_last_backup_timestamp_seconds) > 36 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: No backup has been completed for 36 hours
          description: Check the job that runs gyre backup.

      - alert: GyrePeerDown
        expr: count without (peer) (gyre_peer_up == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} of its peers"
          description: Run gyre status to see which peers. If they are running, check the network.

      - alert: GyreOperationsFailing
        expr: sum without (operation, consistency, outcome) (rate(gyre_operations_total{outcome!="done"}[5m]))
          / sum without (operation, consistency, outcome) (rate(gyre_operations_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the operations on {{ $labels.instance }} are failing"
          description: Replicas are down, slow or overloaded. Run gyre top to find them.

      - alert: GyreDiskLow
        expr: gyre_disk_free_bytes < 2 * gyre_disk_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left"
          description: Free disk space. Below disk-reserve, the node rejects writes.

      - alert: GyreDiskFull
        expr: gyre_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes because its disk is full"
          description: Free disk space, or enlarge the volume.

      - alert: GyreDataCorruption
        expr: increase(gyre_corruption_errors_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has read corrupted blocks"
          description: The node salvages its store and repairs it from other replicas automatically. Replace the disk.

      - alert: GyreClockUntrusted
        expr: gyre_clock_trusted == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not trust its own wall clock"
          description: Correct the machine's clock, and check NTP. See docs/clocks.md.

      - alert: GyreRepairBehind
        expr: gyre_repair_age_seconds > 6 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has slots that have not been repaired for {{ $value | humanizeDuration }}"
          description: Anti-entropy is not completing. Check the peer that gyre repair status names.

      - alert: GyreHintsDropped
        expr: increase(gyre_hints_total{event="dropped"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping hints"
          description: Restart the node that is down. Anti-entropy will deliver the writes that it has missed.

      - alert: GyreSiblingLimitExceeded
        expr: increase(gyre_sibling_limit_exceeded_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping siblings (concurrently written values)"
          description: Clients write with VC.SET but do not merge the siblings. Fix the application. See docs/siblings.md.

      - alert: GyreDatacenterLagging
        expr: gyre_datacenter_lag_seconds > 60
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is out of sync with the datacenter {{ $labels.datacenter }}"
          description: Check the link and that datacenter's nodes. Recent writes exist on one side only. See docs/datacenters.md.
