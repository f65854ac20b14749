# Prometheus rules. The value metrics.prometheusRule installs them; without the operator, name this file in rule_files.
groups:
  - name: shoal
    rules:
      - alert: ShoalReadsFail
        # A series begins with its first failure, which increase() does not see. The pod's name is left out: a new pod is no new failure.
        # Nor is a series new after some missed scrapes.
        expr: >-
          sum without (pod) (increase(nydusd_failed_reads_total[10m])) > 0
          or (sum without (pod) (nydusd_failed_reads_total)
            unless sum without (pod) (last_over_time(nydusd_failed_reads_total[10m] offset 10m)))
        labels: {severity: critical}
        annotations:
          summary: "Containers of {{ $labels.image }} on {{ $labels.instance }} get I/O errors: {{ $labels.cause }}"
      - alert: ShoalClusterSplit
        expr: nydus_p2p_swarm_members < scalar(count(nydus_p2p_swarm_members))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} knows only {{ $value }} members"
      - alert: ShoalCorruptData
        expr: increase(nydus_p2p_swarm_quarantines_total[1h]) > 0 or increase(nydus_p2p_digest_mismatch_blobs_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} has received corrupt data"
