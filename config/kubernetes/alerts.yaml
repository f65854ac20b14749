# Prometheus rules. The value metrics.prometheusRule installs them; without the operator, name this file in rule_files.
groups:
  - name: shoal
    rules:
      - alert: ShoalReadsFail
        # A series begins with its first failure, which increase() does not see. The pod's name is left out: a new pod is no new failure.
        # Nor is a series new after some missed scrapes. Without any such series, the mirrors say it.
        expr: >-
          sum without (pod) (increase(nydusd_failed_reads_total[10m])) > 0
          or (sum without (pod) (nydusd_failed_reads_total)
            unless sum without (pod) (last_over_time(nydusd_failed_reads_total[10m] offset 10m)))
          or (sum without (pod) (nydus_p2p_unreadable_images) > 0 unless on (cluster) nydusd_failed_reads_total)
        labels: {severity: critical}
        annotations:
          summary: 'Containers of {{ or $labels.image "an image" }} on {{ $labels.instance }} get I/O errors: {{ or $labels.cause "see the status page" }}'
      - alert: ShoalSnapshotterDown
        # Its mirror knows. Where no mirror says so, a target that was a snapshotter within the hour fails its scrapes.
        expr: >-
          nydus_p2p_program_up{program="snapshotter"} == 0
          or (up == 0 and on (cluster, job, instance) last_over_time(nydusd_counts[1h])
            unless on (cluster) nydus_p2p_program_up{program="snapshotter"} == 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The snapshotter on {{ $labels.instance }} is down, so no container starts there"
      - alert: ShoalIndexerDown
        expr: max by (cluster) (nydus_p2p_program_up{program="indexer"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No indexer runs, so new images get no index"
      - alert: ShoalIndexRepositoryFails
        expr: max by (cluster, program) (nydus_p2p_program_trouble{kind="repository"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.program }} cannot use the index repository; the status page says why"
      - alert: ShoalIndexerRefused
        expr: max by (cluster) (nydus_p2p_program_trouble{kind="refused"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A registry refuses the indexer images that pods run; renew its account"
      - alert: ShoalIndexerBehind
        expr: max by (cluster) (nydus_p2p_program_trouble{kind="behind"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "The indexer is over half an hour behind; see `nydusify indexer status`"
      - alert: ShoalClusterSplit
        # Mirrors without a cluster count no members. Series without the label `cluster` are one cluster.
        expr: >-
          nydus_p2p_swarm_members < on (cluster) group_left () count by (cluster) (nydus_p2p_swarm_members)
          and on (cluster) max by (cluster) (nydus_p2p_swarm_members) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} knows only {{ $value }} members"
      - alert: ShoalCorruptData
        expr: increase(nydus_p2p_swarm_quarantines_total[1h]) > 0 or increase(nydus_p2p_digest_mismatch_blobs_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} has received corrupt data"
      - alert: ShoalMirrorDown
        # Whatever its job is called: a target that was a mirror within the hour, and fails its scrapes.
        expr: up == 0 and on (cluster, job, instance) last_over_time(nydus_p2p_swarm_members[1h])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} is down, so its node reads from the registries"
      - alert: ShoalUpstreamFails
        # Not by upstream_errors, which also counts the challenge that begins each pull with a token.
        expr: >-
          sum without (kind, code) (rate(nydus_p2p_requests_total{code=~"429|50[234]"}[5m]))
          > 0.25 * sum without (kind, code) (rate(nydus_p2p_requests_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} fails over a quarter of its requests; its status page names the upstream"
      - alert: ShoalPullsUnshared
        expr: count by (cluster, name) (nydus_p2p_unshared_repositories > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Pulls from {{ $labels.name }} pass the mirror by on {{ $value }} nodes; `nydusctl top` says why"
      - alert: ShoalCacheFails
        expr: increase(nydus_p2p_uncached_pieces_total[10m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "The mirror on {{ $labels.instance }} cannot cache what it serves; check its quota and disk"
      - alert: ShoalCacheTooSmall
        expr: increase(nydus_p2p_refetched_bytes_total[1h]) > 2^30 or increase(nydusd_cache_refetched_bytes_total[1h]) > 2^30
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "A cache on {{ $labels.instance }} keeps fetching what it has evicted; give it more room"
      - alert: ShoalAvoidableEgress
        expr: sum without (cause) (increase(nydus_p2p_registry_pieces_total{cause=~"takeover|fallback"}[30m])) > 256
        labels: {severity: info}
        annotations:
          summary: "The mirror on {{ $labels.instance }} reads the registry because peers do not deliver; check the network between the nodes"
