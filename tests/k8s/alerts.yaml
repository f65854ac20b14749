# For `promtool test rules`. Each series has one value a minute.
rule_files: [../../config/kubernetes/alerts.yaml]
tests:
  - name: a first and a later failure fire for ten minutes each
    interval: 1m
    input_series:
      - {series: 'nydusd_failed_reads_total{instance="n1", image="app", cause="denied", pod="a"}', values: _x4 1x24 2x30}
    alert_rule_test:
      - {alertname: ShoalReadsFail, eval_time: 3m}
      - alertname: ShoalReadsFail
        eval_time: 4m
        exp_alerts: &reads
          - exp_labels: {severity: critical, instance: n1, image: app, cause: denied}
            exp_annotations: {summary: "Containers of app on n1 get I/O errors: denied"}
      - {alertname: ShoalReadsFail, eval_time: 20m}
      - {alertname: ShoalReadsFail, eval_time: 30m, exp_alerts: *reads}
      - {alertname: ShoalReadsFail, eval_time: 45m}

  - name: a new installer's pod is no new failure
    interval: 1m
    input_series:
      - {series: 'nydusd_failed_reads_total{instance="n1", image="app", cause="denied", pod="a"}', values: 3x19 stale}
      - {series: 'nydusd_failed_reads_total{instance="n1", image="app", cause="denied", pod="b"}', values: _x21 3x20}
    alert_rule_test:
      - {alertname: ShoalReadsFail, eval_time: 22m}
      - {alertname: ShoalReadsFail, eval_time: 30m}
      - {alertname: ShoalReadsFail, eval_time: 32m}

  - name: a mirror reports failed reads unless a snapshotter does
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_unreadable_images{instance="m1"}', values: 0 0 1x10}
      - {series: 'nydusd_failed_reads_total{instance="n1", image="app", cause="denied"}', values: _x5 1x5}
    alert_rule_test:
      - {alertname: ShoalReadsFail, eval_time: 1m}
      - alertname: ShoalReadsFail
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1}
            exp_annotations: {summary: "Containers of an image on m1 get I/O errors: see the status page"}
      - {alertname: ShoalReadsFail, eval_time: 7m, exp_alerts: *reads}

  - name: a snapshotter that is down fires once, also without a mirror
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_program_up{instance="m1", program="snapshotter"}', values: 1 0 1 1 0x5 stale}
      - {series: 'nydusd_counts{job="n", instance="n1"}', values: 1x3 stale}
      - {series: 'up{job="n", instance="n1"}', values: 1x3 0x20}
      - {series: 'up{job="other", instance="n1"}', values: 0x25}
    alert_rule_test:
      - {alertname: ShoalSnapshotterDown, eval_time: 3m}
      - alertname: ShoalSnapshotterDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, instance: m1, program: snapshotter}
            exp_annotations: {summary: "The snapshotter on m1 is down, so no container starts there"}
      - alertname: ShoalSnapshotterDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: "n", instance: n1}
            exp_annotations: {summary: "The snapshotter on n1 is down, so no container starts there"}

  - name: an indexer that moves is not down
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_program_up{instance="m1", program="indexer"}', values: 1 0x30}
      - {series: 'nydus_p2p_program_up{instance="m2", program="indexer"}', values: 0 0 1x10 0x20}
    alert_rule_test:
      - {alertname: ShoalIndexerDown, eval_time: 10m}
      - alertname: ShoalIndexerDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "No indexer runs, so new images get no index"}

  - name: each trouble with indexes fires once for the cluster
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_program_trouble{instance="m1", program="snapshotter", kind="repository"}', values: 0x9 1x20}
      - {series: 'nydus_p2p_program_trouble{instance="m2", program="snapshotter", kind="repository"}', values: 0x9 1x20}
      - {series: 'nydus_p2p_program_trouble{instance="m1", program="indexer", kind="refused"}', values: 0x9 1x20}
      - {series: 'nydus_p2p_program_trouble{instance="m1", program="indexer", kind="behind"}', values: 0x9 1x20}
    alert_rule_test:
      - {alertname: ShoalIndexRepositoryFails, eval_time: 12m}
      - {alertname: ShoalIndexerRefused, eval_time: 12m}
      - {alertname: ShoalIndexerBehind, eval_time: 9m}
      - alertname: ShoalIndexRepositoryFails
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, program: snapshotter}
            exp_annotations: {summary: The snapshotter cannot use the index repository; the status page says why}
      - alertname: ShoalIndexerRefused
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: A registry refuses the indexer images that pods run; renew its account}
      - alertname: ShoalIndexerBehind
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: "The indexer is over half an hour behind; see `nydusify indexer status`"}

  - name: only a lasting split fires
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_swarm_members{instance="n1"}', values: 2x30}
      - {series: 'nydus_p2p_swarm_members{instance="n2"}', values: 2x4 1x25}
    alert_rule_test:
      - {alertname: ShoalClusterSplit, eval_time: 15m}
      - alertname: ShoalClusterSplit
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n2}
            exp_annotations: {summary: The mirror on n2 knows only 1 members}

  - name: each cluster is counted by itself
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_swarm_members{cluster="east", instance="n1"}', values: 2x30}
      - {series: 'nydus_p2p_swarm_members{cluster="east", instance="n2"}', values: 2x30}
      - {series: 'nydus_p2p_swarm_members{cluster="west", instance="n1"}', values: 2x30}
      - {series: 'nydus_p2p_swarm_members{cluster="west", instance="n2"}', values: 1x30}
      - {series: 'nydus_p2p_swarm_members{cluster="common", instance="m"}', values: 0x30}
    alert_rule_test:
      - alertname: ShoalClusterSplit
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: west, instance: n2}
            exp_annotations: {summary: The mirror on n2 knows only 1 members}

  - name: a mirror without a cluster is no split
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_swarm_members{instance="n1"}', values: 0x30}
    alert_rule_test:
      - {alertname: ShoalClusterSplit, eval_time: 25m}

  - name: either counter of corrupt data fires, once for a mirror
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_swarm_quarantines_total{instance="n1"}', values: 0x4 1x80}
      - {series: 'nydus_p2p_digest_mismatch_blobs_total{instance="n1"}', values: 0x9 1x80}
    alert_rule_test:
      - {alertname: ShoalCorruptData, eval_time: 4m}
      - alertname: ShoalCorruptData
        eval_time: 6m
        exp_alerts: &corrupt
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: The mirror on n1 has received corrupt data}
      - {alertname: ShoalCorruptData, eval_time: 30m, exp_alerts: *corrupt}
      - {alertname: ShoalCorruptData, eval_time: 67m, exp_alerts: *corrupt}
      - {alertname: ShoalCorruptData, eval_time: 75m}

  - name: a mirror that is down fires, and another target does not
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_swarm_members{job="m", instance="n1"}', values: 1x4 stale}
      - {series: 'up{job="m", instance="n1"}', values: 1x4 0x20}
      - {series: 'up{job="other", instance="n1"}', values: 0x25}
    alert_rule_test:
      - {alertname: ShoalMirrorDown, eval_time: 8m}
      - alertname: ShoalMirrorDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, job: m, instance: n1}
            exp_annotations: {summary: "The mirror on n1 is down, so its node reads from the registries"}

  - name: lasting trouble fires, and a burst does not
    interval: 1m
    input_series:
      - {series: 'nydus_p2p_requests_total{instance="n1", kind="blob", code="502"}', values: 0+10x130}
      - {series: 'nydus_p2p_requests_total{instance="n2", kind="blob", code="502"}', values: 0x115 50x15}
      - {series: 'nydus_p2p_requests_total{instance="n2", kind="manifest", code="401"}', values: 0+10x130}
      - {series: 'nydus_p2p_unshared_repositories{instance="n1", name="r.example"}', values: 3x130}
      - {series: 'nydus_p2p_unshared_repositories{instance="n2", name="r.example"}', values: 1x130}
      - {series: 'nydus_p2p_unshared_repositories{instance="n2", name="mended.example"}', values: 1x60}
      - {series: 'nydus_p2p_uncached_pieces_total{instance="n1"}', values: 0+1x130}
      - {series: 'nydus_p2p_uncached_pieces_total{instance="n2"}', values: 0x115 50x15}
      - {series: 'nydusd_cache_refetched_bytes_total{instance="n1"}', values: 0+100000000x130}
      - {series: 'nydus_p2p_refetched_bytes_total{instance="n2"}', values: 0x115 5000000000x15}
      - {series: 'nydus_p2p_registry_pieces_total{instance="n1", cause="fallback"}', values: 0+10x130}
      - {series: 'nydus_p2p_registry_pieces_total{instance="n2", cause="home"}', values: 0+1000x130}
    alert_rule_test:
      - alertname: ShoalUpstreamFails
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: The mirror on n1 fails over a quarter of its requests; its status page names the upstream}
      - alertname: ShoalPullsUnshared
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, name: r.example}
            exp_annotations: {summary: Pulls from r.example pass the mirror by on 2 nodes; `nydusctl top` says why}
      - alertname: ShoalCacheFails
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: The mirror on n1 cannot cache what it serves; check its quota and disk}
      - alertname: ShoalCacheTooSmall
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: info, instance: n1}
            exp_annotations: {summary: A cache on n1 keeps fetching what it has evicted; give it more room}
      - alertname: ShoalAvoidableEgress
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: info, instance: n1}
            exp_annotations: {summary: The mirror on n1 reads the registry because peers do not deliver; check the network between the nodes}
