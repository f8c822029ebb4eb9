# promtool test rules grafana/alerts.test.yml
#
# Checks that each alert fires, resolves and names the right node, and that similar harmless cases fire nothing. The queries
# cover all alerts, so an unexpected one fails the test too.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a node dies and comes back
    interval: 1m
    input_series:
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-1"}', values: '1x40'}
      - {series: 'annulus_cluster_node_up{job="a", instance="2", node="node-1"}', values: '1x40'}
      - {series: 'annulus_cluster_node_up{job="a", instance="3", node="node-1"}', values: '1x9 stale _x9 1x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-3"}', values: '1x9 0x9 1x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="2", node="node-3"}', values: '1x9 0x9 1x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="3", node="node-3"}', values: '1x9 stale _x9 1x20'}
      - {series: 'annulus_arcs{job="a", instance="1"}', values: '1024x40'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="1"}', values: '0x40'}
    promql_expr_test:
      - {expr: &now 'count by (alertname, node, name) (ALERTS{alertstate="firing"})', eval_time: 14m}
      - {expr: *now, eval_time: 16m, exp_samples: [{labels: '{alertname="AnnulusNodeDown", node="node-3"}', value: 1}]}
      - {expr: *now, eval_time: 21m}
    alert_rule_test:
      - eval_time: 16m
        alertname: AnnulusNodeDown
        exp_alerts:
          - exp_labels: {job: a, node: node-3, severity: warning}
            exp_annotations:
              summary: Node is down
              description: node-3 of a has been down for 5 minutes. Other nodes store hints for it.
              manual: docs/monitoring.md#annulusnodedown

  # Meanwhile a decommissioned node is shut down but is still a scrape target.
  - name: a rolling upgrade, four minutes per node, fires no alert
    interval: 1m
    input_series:
      - {series: 'up{job="a", instance="9"}', values: '1x5 0x30'}
      - {series: 'annulus_node_info{job="a", instance="9", name="node-9"}', values: '1x5 stale'}
      - {series: 'up{job="a", instance="1"}', values: '1x5 0x3 1x30'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1", version="1"}', values: '1x5 stale'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1", version="2"}', values: '_x10 1x30'}
      - {series: 'annulus_writable{job="a", instance="1"}', values: '1x5 stale _x2 0 1x30'}
      - {series: 'annulus_arcs{job="a", instance="1"}', values: '1024x5 stale _x3 1024x30'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="1"}', values: '0x5 stale _x3 1024 0x30'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x40'}
      - {series: 'annulus_cluster_node_up{job="a", instance="2", node="node-1"}', values: '1x5 0x3 1x30'}
      - {series: 'annulus_cluster_node_up{job="a", instance="2", node="node-3"}', values: '1x10 0x3 1x25'}
      - {series: 'annulus_arcs{job="a", instance="2"}', values: '1024x40'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="2"}', values: '0x40'}
    promql_expr_test:
      - {expr: &ever 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))', eval_time: 35m}

  - name: only the isolated node is reported down
    interval: 1m
    input_series:
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-1"}', values: '1x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="2", node="node-1"}', values: '1x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="3", node="node-1"}', values: '0x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-3"}', values: '0x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="2", node="node-3"}', values: '0x20'}
      - {series: 'annulus_cluster_node_up{job="a", instance="3", node="node-3"}', values: '1x20'}
      - {series: 'annulus_arcs{job="a", instance="1"}', values: '1024x20'}
      - {series: 'annulus_arcs{job="a", instance="3"}', values: '1024x20'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="1"}', values: '0x20'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="3"}', values: '1024x20'}
      - {series: 'annulus_writable{job="a", instance="3"}', values: '0x20'}
    promql_expr_test:
      - {expr: *now, eval_time: 15m, exp_samples: [{labels: '{alertname="AnnulusNodeDown", node="node-3"}', value: 1}]}

  - name: a standalone node is reported down by its failed scrapes
    interval: 1m
    input_series:
      - {series: 'up{job="a", instance="1"}', values: '1x9 0x9 1x9'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1", version="1"}', values: '1x4 stale'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1", version="2"}', values: '_x4 1x4 stale _x9 1x9'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-1"}', values: '1x9 stale _x9 1x9'}
    promql_expr_test:
      - {expr: *now, eval_time: 10m}
      - {expr: *now, eval_time: 14m, exp_samples: [&down {labels: '{alertname="AnnulusClusterDown"}', value: 1}]}
      - {expr: *now, eval_time: 16m, exp_samples: [*down, {labels: '{alertname="AnnulusNodeDown", node="node-1"}', value: 1}]}
      - {expr: *now, eval_time: 21m}

  # Node 1 is back at minute 15, but waits for the others until minute 20. Job b stays up, and job c is another program.
  - name: all nodes die
    interval: 1m
    input_series:
      - {series: 'up{job="a", instance="1"}', values: '1x9 0x4 1x15'}
      - {series: 'up{job="a", instance="2"}', values: '1x9 0x9 1x10'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x9 stale _x9 1x10'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x9 stale _x9 1x10'}
      - {series: 'up{job="b", instance="3"}', values: '1x30'}
      - {series: 'annulus_node_info{job="b", instance="3", name="node-3"}', values: '1x30'}
      - {series: 'up{job="c", instance="4"}', values: '1x9 0x20'}
    promql_expr_test:
      - {expr: *now, eval_time: 11m}
      - {expr: &critical 'count by (alertname) (ALERTS{alertstate="firing", severity="critical"})', eval_time: 19m, exp_samples: [*down]}
      - {expr: *now, eval_time: 21m}
    alert_rule_test:
      - eval_time: 12m
        alertname: AnnulusClusterDown
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: All nodes are down
              description: No node of a has served for 2 minutes. All are down, still starting, or unreachable from Prometheus.
              manual: docs/monitoring.md#annulusclusterdown

  # Job a loses all targets for ten minutes. Job b loses one of two. The pod of job c is replaced within a minute.
  - name: the targets vanish
    interval: 1m
    input_series:
      - {series: 'up{job="a", instance="1"}', values: '1x9 stale _x9 1x10'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x9 stale _x9 1x10'}
      - {series: 'up{job="b", instance="2"}', values: '1x9 stale'}
      - {series: 'annulus_node_info{job="b", instance="2", name="node-2"}', values: '1x9 stale'}
      - {series: 'up{job="b", instance="3"}', values: '1x30'}
      - {series: 'annulus_node_info{job="b", instance="3", name="node-3"}', values: '1x30'}
      - {series: 'up{job="c", instance="4"}', values: '1x9 stale'}
      - {series: 'annulus_node_info{job="c", instance="4", name="node-4"}', values: '1x9 stale'}
      - {series: 'up{job="c", instance="5"}', values: '_x11 1x19'}
      - {series: 'annulus_node_info{job="c", instance="5", name="node-4"}', values: '_x11 1x19'}
    promql_expr_test:
      - {expr: *now, eval_time: 21m}
      - {expr: *ever, eval_time: 25m, exp_samples: [{labels: '{alertname="AnnulusTargetsMissing"}', value: 1}]}
    alert_rule_test:
      - eval_time: 12m
        alertname: AnnulusTargetsMissing
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: A cluster has no scrape targets
              description: Prometheus has had no target in a for 2 minutes. The cluster may be down, and no other alert can fire for it.
              manual: docs/monitoring.md#annulustargetsmissing

  # The node of job a stays down, and that of job b stays missing.
  - name: an outage of more than a day is still reported
    interval: 4m
    input_series:
      - {series: 'up{job="a", instance="1"}', values: '1 0x380'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1 stale'}
      - {series: 'up{job="b", instance="2"}', values: '1 stale'}
      - {series: 'annulus_node_info{job="b", instance="2", name="node-2"}', values: '1 stale'}
    promql_expr_test:
      - {expr: *critical, eval_time: 23h, exp_samples: [*down, {labels: '{alertname="AnnulusTargetsMissing"}', value: 1}]}
      - {expr: *critical, eval_time: 25h, exp_samples: [*down, &none {labels: '{alertname="AnnulusNoMetrics"}', value: 1}]}

  - name: the targets are wrong at first
    interval: 1m
    input_series:
      - {series: 'up{job="a", instance="1"}', values: '0x39 1x5'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '_x40 1x5'}
    promql_expr_test:
      - {expr: *now, eval_time: 29m}
      - {expr: *now, eval_time: 31m, exp_samples: [*none]}
      - {expr: *now, eval_time: 41m}

  - name: two of three nodes die
    interval: 1m
    input_series:
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x30'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-1"}', values: '1x30'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-2"}', values: '1x9 0x9 1x9'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-3"}', values: '1x9 0x9 1x9'}
      - {series: 'annulus_arcs{job="a", instance="1"}', values: '1024x30'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="1"}', values: '0x9 1024x9 0x9'}
      - {series: 'annulus_writable{job="a", instance="1"}', values: '1x9 0x9 1x9'}
    promql_expr_test:
      - {expr: *now, eval_time: 10m}
      - {expr: *now, eval_time: 12m, exp_samples: [{labels: '{alertname="AnnulusQuorumLost"}', value: 1}]}
      - {expr: *now, eval_time: 21m}
    alert_rule_test:
      - eval_time: 12m
        alertname: AnnulusQuorumLost
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: Quorum is lost
              description: 100% of the partitions of a have no reachable majority of replicas. Their QUORUM reads and writes fail.
              manual: docs/monitoring.md#annulusquorumlost

  # 1: fills at 50 GB an hour until space is freed. 2: fills faster, but is still mostly free. 3: nearly full, but stable.
  # 4: a short bulk load at startup.
  - name: a disk fills
    interval: 4m
    input_series:
      - {series: 'annulus_disk_free_bytes{job="a", instance="1"}', values: '400e9-3.3e9x50 900e9x60'}
      - {series: 'annulus_disk_free_bytes{job="a", instance="2"}', values: '900e9-6.7e9x50 565e9x60'}
      - {series: 'annulus_disk_free_bytes{job="a", instance="3"}', values: '50e9x120'}
      - {series: 'annulus_disk_free_bytes{job="a", instance="4"}', values: '400e9-20e9x2 360e9x110'}
      - {series: 'annulus_disk_size_bytes{job="a", instance="4"}', values: '1000e9x120'}
      - {series: 'annulus_node_info{job="a", instance="4", name="node-4"}', values: '1x120'}
      - {series: 'annulus_disk_size_bytes{job="a", instance="1"}', values: '1000e9x120'}
      - {series: 'annulus_disk_size_bytes{job="a", instance="2"}', values: '1000e9x120'}
      - {series: 'annulus_disk_size_bytes{job="a", instance="3"}', values: '1000e9x120'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x120'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x120'}
      - {series: 'annulus_node_info{job="a", instance="3", name="node-3"}', values: '1x120'}
    promql_expr_test:
      - {expr: 'count by (name) (count_over_time(ALERTS{alertstate="firing"}[1d]))', eval_time: 200m, exp_samples: [{labels: '{name="node-1"}', value: 1}]}
      - {expr: *now, eval_time: 200m, exp_samples: [{labels: '{alertname="AnnulusDiskFullSoon", name="node-1"}', value: 1}]}
      - {expr: *now, eval_time: 6h}
    alert_rule_test:
      - eval_time: 200m
        alertname: AnnulusDiskFullSoon
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: warning}
            exp_annotations:
              summary: Disk will be full within 12 hours
              description: node-1 (1) has 218.9GiB of free disk space. At the rate of the last 6 hours, the disk will be full within 12 hours.
              manual: docs/monitoring.md#annulusdiskfullsoon

  # 1: disk full, with an occasional accepted write. 2: one minute at startup. 3: stuck starting, so it reports no name.
  - name: writes are rejected
    interval: 1m
    input_series:
      - {series: 'annulus_writable{job="a", instance="1"}', values: '1x4 0 0 0 1 0 0 0 1 0 0 0 1x20'}
      - {series: 'annulus_writable{job="a", instance="2"}', values: '1x4 0 1x40'}
      - {series: 'annulus_writable{job="a", instance="3"}', values: '_x20 0x9 1x9'}
      - {series: 'annulus_arcs{job="a", instance="1"}', values: '1024x40'}
      - {series: 'annulus_arcs_without_quorum{job="a", instance="1"}', values: '0x40'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x40'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x40'}
    promql_expr_test:
      - {expr: *now, eval_time: 5m}
      - {expr: *now, eval_time: 8m, exp_samples: [{labels: '{alertname="AnnulusWritesRefused", name="node-1"}', value: 1}]}
      - {expr: *now, eval_time: 20m}
      - {expr: *now, eval_time: 25m, exp_samples: [{labels: '{alertname="AnnulusWritesRefused"}', value: 1}]}
      - {expr: *now, eval_time: 35m}
    alert_rule_test:
      - eval_time: 8m
        alertname: AnnulusWritesRefused
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: critical}
            exp_annotations:
              summary: Node rejects writes
              description: >-
                node-1 (1) rejects writes: its disk is full, it reaches too few replicas for the write consistency level, or it has
                not finished starting. /health on its HTTP port gives the reason.
              manual: docs/monitoring.md#annuluswritesrefused

  # 1: stalled a third of the time for 15 minutes. 2: stalled two seconds per minute.
  - name: writes stall
    interval: 1m
    input_series:
      - {series: 'annulus_write_stall_seconds_total{job="a", instance="1"}', values: '0x4 20+20x15 320x20'}
      - {series: 'annulus_write_stall_seconds_total{job="a", instance="2"}', values: '0+2x40'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x40'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x40'}
    promql_expr_test:
      - {expr: *now, eval_time: 9m}
      - {expr: *now, eval_time: 15m, exp_samples: [{labels: '{alertname="AnnulusWritesStalled", name="node-1"}', value: 1}]}
      - {expr: *now, eval_time: 30m}
    alert_rule_test:
      - eval_time: 15m
        alertname: AnnulusWritesStalled
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: critical}
            exp_annotations:
              summary: Writes are stalling
              description: node-1 (1) stalls writes for 33.33% of the time. Flushes and compaction cannot keep up with the write rate.
              manual: docs/monitoring.md#annuluswritesstalled

  - name: SSTables are corrupted, then repaired
    interval: 1m
    input_series:
      - {series: 'annulus_tables_damaged{job="a", instance="1"}', values: '0x4 2x4 0x9'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x20'}
    promql_expr_test:
      - {expr: *now, eval_time: 4m}
      - {expr: *now, eval_time: 12m}
    alert_rule_test:
      - eval_time: 5m
        alertname: AnnulusTablesDamaged
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: critical}
            exp_annotations:
              summary: SSTables are corrupt
              description: node-1 (1) cannot read 2 of its SSTables. Their data is unavailable on this node.
              manual: docs/monitoring.md#annulustablesdamaged

  - name: damaged collections are repaired at once, and later are not
    interval: 1m
    input_series:
      - {series: 'annulus_collections_damaged{job="a", instance="1"}', values: '1x4 0x4 2x14 0x9'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x35'}
    promql_expr_test:
      - {expr: *now, eval_time: 4m}
      - {expr: *now, eval_time: 30m}
    alert_rule_test:
      - eval_time: 22m
        alertname: AnnulusCollectionsDamaged
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: critical}
            exp_annotations:
              summary: Large collections are damaged
              description: node-1 (1) has 2 large collections with lost or outdated elements.
              manual: docs/monitoring.md#annuluscollectionsdamaged

  # a: one of three clocks is wrong. b: two clocks disagree for 15 minutes. c: two clocks disagree only briefly.
  - name: clocks differ
    interval: 1m
    input_series:
      - {series: 'annulus_cluster_clock_off{job="a", instance="1"}', values: '1x15 0x9'}
      - {series: 'annulus_cluster_clock_off{job="a", instance="2"}', values: '0x30'}
      - {series: 'annulus_cluster_clocks_apart_seconds{job="a", instance="1"}', values: '3x15 0x9'}
      - {series: 'annulus_cluster_clocks_apart_seconds{job="a", instance="2"}', values: '3x15 0x9'}
      - {series: 'annulus_clock_skew_limit_seconds{job="a", instance="2"}', values: '0.5x30'}
      - {series: 'annulus_cluster_clocks_apart_seconds{job="b", instance="4"}', values: '3x15 0.1x9'}
      - {series: 'annulus_clock_skew_limit_seconds{job="b", instance="4"}', values: '0.5x30'}
      - {series: 'annulus_cluster_clocks_apart_seconds{job="c", instance="5"}', values: '3x8 0.4x20'}
      - {series: 'annulus_clock_skew_limit_seconds{job="c", instance="5"}', values: '0.5x30'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x30'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 9m}
      - {expr: *now, eval_time: 20m}
    alert_rule_test:
      - eval_time: 12m
        alertname: AnnulusClockOff
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: warning}
            exp_annotations:
              summary: Clock skew is too high
              description: The clock of node-1 is off by more than max-clock-skew (a).
              manual: docs/monitoring.md#annulusclockoff
          - exp_labels: {job: b, severity: warning}
            exp_annotations:
              summary: Clock skew is too high
              description: The clocks of two nodes differ by more than max-clock-skew (b).
              manual: docs/monitoring.md#annulusclockoff

  # 1: near the size limit. 2: near the age limit. 3: below both.
  - name: hints approach their limits
    interval: 1m
    input_series:
      - {series: 'annulus_hints_bytes{job="a", instance="1", node="node-4"}', values: '500e6x20 0x9'}
      - {series: 'annulus_hints_bytes{job="a", instance="1", node="node-5"}', values: '400e6x20 0x9'}
      - {series: 'annulus_hints_bytes{job="a", instance="3", node="node-4"}', values: '700e6x30'}
      - {series: 'annulus_hints_limit_bytes{job="a", instance="1"}', values: '1e9x30'}
      - {series: 'annulus_hints_limit_bytes{job="a", instance="3"}', values: '1e9x30'}
      - {series: 'annulus_hints_age_seconds{job="a", instance="2", node="node-4"}', values: '72000x20 0x9'}
      - {series: 'annulus_hints_age_seconds{job="a", instance="3", node="node-4"}', values: '60000x20 0x9'}
      - {series: 'annulus_hints_age_limit_seconds{job="a", instance="2"}', values: '86400x30'}
      - {series: 'annulus_hints_age_limit_seconds{job="a", instance="3"}', values: '86400x30'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x30'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x30'}
      - {series: 'annulus_node_info{job="a", instance="3", name="node-3"}', values: '1x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 4m}
      - {expr: *now, eval_time: 22m}
    alert_rule_test:
      - eval_time: 6m
        alertname: AnnulusHintsNearLimit
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: warning}
            exp_annotations:
              summary: &dropped Hints are near their limit
              description: >-
                node-1 (1) has used 90% of hints-max-bytes or hints-max-age. Hints beyond the limit are dropped.
              manual: &limit docs/monitoring.md#annulushintsnearlimit
          - exp_labels: {job: a, instance: '2', name: node-2, severity: warning}
            exp_annotations:
              summary: *dropped
              manual: *limit
              description: >-
                node-2 (2) has used 83.33% of hints-max-bytes or hints-max-age. Hints beyond the limit are dropped.

  # 1: hints were dropped. 2: hints are not delivered. 3: as 1, but a node of that cluster is down. 4: as 1, for half an hour.
  - name: replicas are out of sync
    interval: 4m
    input_series:
      - {series: 'annulus_hints_arcs_to_compare{job="a", instance="1"}', values: '7x30 0x60'}
      - {series: 'annulus_hints_age_seconds{job="a", instance="2", node="node-1"}', values: '7200x30 0x60'}
      - {series: 'annulus_cluster_node_up{job="a", instance="1", node="node-2"}', values: '1x60'}
      - {series: 'annulus_hints_arcs_to_compare{job="b", instance="3"}', values: '7x60'}
      - {series: 'annulus_cluster_node_up{job="b", instance="3", node="node-4"}', values: '0x60'}
      - {series: 'annulus_cluster_node_up{job="b", instance="3", node="node-3"}', values: '1x60'}
      - {series: 'annulus_hints_arcs_to_compare{job="c", instance="4"}', values: '7x8 0x60'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x60'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x60'}
      - {series: 'annulus_node_info{job="b", instance="3", name="node-3"}', values: '1x60'}
      - {series: 'annulus_node_info{job="c", instance="4", name="node-4"}', values: '1x60'}
    promql_expr_test:
      - {expr: *now, eval_time: 50m, exp_samples: [{labels: '{alertname="AnnulusNodeDown", node="node-4"}', value: 1}]}
      - {expr: *now, eval_time: 140m, exp_samples: [{labels: '{alertname="AnnulusNodeDown", node="node-4"}', value: 1}]}
    alert_rule_test:
      - eval_time: 90m
        alertname: AnnulusCopiesDiffer
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: warning}
            exp_annotations:
              summary: &differ Replicas have been out of sync for an hour
              description: All nodes are up, but node-1 (1) reports replicas that are not in sync.
              manual: &manual docs/monitoring.md#annuluscopiesdiffer
          - exp_labels: {job: a, instance: '2', name: node-2, severity: warning}
            exp_annotations:
              summary: *differ
              description: All nodes are up, but node-2 (2) reports replicas that are not in sync.
              manual: *manual

  # Node 1's certificate has 14 days left after an hour, and is renewed after three. Node 2's is valid for 12 hours and is not renewed.
  - name: certificates approach their expiry
    interval: 1m
    input_series:
      - {series: 'annulus_tls_certificate_start_timestamp_seconds{job="a", instance="1", role="server", subject="CN=db"}', values: '-7000000x780'}
      - {series: 'annulus_tls_certificate_expiry_timestamp_seconds{job="a", instance="1", role="server", subject="CN=db"}', values: '1213200x179 9000000x600'}
      - {series: 'annulus_tls_certificate_start_timestamp_seconds{job="a", instance="2", role="client", subject="CN=db"}', values: '0x780'}
      - {series: 'annulus_tls_certificate_expiry_timestamp_seconds{job="a", instance="2", role="client", subject="CN=db"}', values: '43200x780'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x780'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x780'}
    promql_expr_test:
      - {expr: *now, eval_time: 59m}
      - {expr: *now, eval_time: 8h30m}
      - {expr: *now, eval_time: 9h30m, exp_samples: [{labels: '{alertname="AnnulusCertificateExpiring", name="node-2"}', value: 1}]}
    alert_rule_test:
      - eval_time: 2h
        alertname: AnnulusCertificateExpiring
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, role: server, subject: CN=db, severity: warning}
            exp_annotations:
              summary: A TLS certificate expires soon
              description: The server certificate CN=db of node-1 (1) expires in 13d 23h 0m 0s.
              manual: docs/monitoring.md#annuluscertificateexpiring
      - eval_time: 12h30m
        alertname: AnnulusCertificateExpiring
        exp_alerts:
          - exp_labels: {job: a, instance: '2', name: node-2, role: client, subject: CN=db, severity: warning}
            exp_annotations:
              summary: A TLS certificate expires soon
              description: The client certificate CN=db of node-2 (2) has expired.
              manual: docs/monitoring.md#annuluscertificateexpiring

  # Node 2's key arrives two minutes after its certificate.
  - name: a new certificate is refused
    interval: 1m
    input_series:
      - {series: 'annulus_credential_reload_failing{job="a", instance="1", files="certificates"}', values: '0x4 1x14 0x10'}
      - {series: 'annulus_credential_reload_failing{job="a", instance="2", files="certificates"}', values: '0x13 1x2 0x13'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x30'}
      - {series: 'annulus_node_info{job="a", instance="2", name="node-2"}', values: '1x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 14m}
      - {expr: *now, eval_time: 21m}
    alert_rule_test:
      - eval_time: 16m
        alertname: AnnulusReloadFailing
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, files: certificates, severity: warning}
            exp_annotations:
              summary: New certificates or secrets are refused
              description: node-1 (1) cannot reload its certificates and keeps using the old ones.
              manual: docs/monitoring.md#annulusreloadfailing

  # The first failure is a rotation that has reached only some nodes.
  - name: secrets differ
    interval: 1m
    input_series:
      - {series: 'annulus_peer_handshake_failing{job="a", instance="1", node="node-2"}', values: '1x2 0x4 1x9 0x10'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 2m}
      - {expr: *now, eval_time: 12m}
      - {expr: *now, eval_time: 20m}
    alert_rule_test:
      - eval_time: 15m
        alertname: AnnulusHandshakeFailing
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, node: node-2, severity: critical}
            exp_annotations:
              summary: Nodes cannot open new connections to each other
              description: node-1 (1) cannot open a new connection to node-2.
              manual: docs/monitoring.md#annulushandshakefailing

  # The first pause is short.
  - name: a pause is forgotten
    interval: 1m
    input_series:
      - {series: 'annulus_clients_paused{job="a", instance="1"}', values: '0 1 0x4 1x9 0x10'}
      - {series: 'annulus_clients_paused{job="a", instance="2"}', values: '0 1 0x4 1x9 0x10'}
    promql_expr_test:
      - {expr: *now, eval_time: 1m}
      - {expr: *now, eval_time: 8m}
      - {expr: *now, eval_time: 18m}
    alert_rule_test:
      - eval_time: 10m
        alertname: AnnulusClientsPaused
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: Clients are paused
              description: CLIENT PAUSE holds the clients of a.
              manual: docs/monitoring.md#annulusclientspaused

  # The first burst ends by itself.
  - name: connections leak
    interval: 1m
    input_series:
      - {series: 'annulus_connections_at_limit{job="a", instance="1"}', values: '1x2 0x4 1x9 0x10'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 2m}
      - {expr: *now, eval_time: 12m}
      - {expr: *now, eval_time: 20m}
    alert_rule_test:
      - eval_time: 15m
        alertname: AnnulusClientLimitReached
        exp_alerts:
          - exp_labels: {job: a, instance: '1', name: node-1, severity: warning}
            exp_annotations:
              summary: New connections are rejected
              description: node-1 (1) is at max-clients.
              manual: docs/monitoring.md#annulusclientlimitreached

  # A node joins cluster a after 40 minutes. Cluster b is a single node.
  - name: a cluster has fewer nodes than replicas
    interval: 1m
    input_series:
      - {series: 'annulus_replicas_missing{job="a", instance="1", dc="dc1"}', values: '1x59'}
      - {series: 'annulus_cluster_nodes{job="a", instance="1"}', values: '2x39 3x19'}
      - {series: 'annulus_arcs_to_move{job="a", instance="1"}', values: '0x39 1024x19'}
      - {series: 'annulus_replicas_missing{job="b", instance="2", dc="dc1"}', values: '2x59'}
      - {series: 'annulus_cluster_nodes{job="b", instance="2"}', values: '1x59'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x59'}
    promql_expr_test:
      - {expr: *now, eval_time: 29m}
      - {expr: *now, eval_time: 45m}
    alert_rule_test:
      - eval_time: 35m
        alertname: AnnulusTooFewReplicas
        exp_alerts:
          - exp_labels: {job: a, dc: dc1, severity: warning}
            exp_annotations:
              summary: Keys have too few replicas
              description: Keys in dc1 lack 1 of their replicas (a).
              manual: docs/monitoring.md#annulustoofewreplicas

  # The burst in the third minute and the clients' own mistakes fire nothing.
  - name: commands time out
    interval: 1m
    input_series:
      - {series: 'annulus_command_duration_seconds_count{job="a"}', values: '0+6000x30'}
      - {series: 'annulus_error_replies_total{job="a", code="TIMEOUT"}', values: '0x2 3000x6 3000+300x10 6000x9'}
      - {series: 'annulus_error_replies_total{job="a", code="WRONGTYPE"}', values: '0+3000x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 8m}
      - {expr: *now, eval_time: 14m}
      - {expr: *now, eval_time: 25m}
    alert_rule_test:
      - eval_time: 18m
        alertname: AnnulusClientErrors
        exp_alerts:
          - exp_labels: {job: a, severity: critical}
            exp_annotations:
              summary: Commands are failing
              description: 5% of the commands of a fail with BUSY, MISCONF, TIMEOUT or UNAVAILABLE.
              manual: docs/monitoring.md#annulusclienterrors

  # Reads are fast, and commands on whole databases are always slow.
  - name: scripts are slow
    interval: 1m
    input_series:
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="transaction", le="0.5"}', values: '0x14 0+60x15'}
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="transaction", le="1"}', values: '0+60x30'}
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="transaction", le="+Inf"}', values: '0+60x30'}
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="read", le="0.5"}', values: '0+60000x30'}
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="read", le="+Inf"}', values: '0+60000x30'}
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="whole", le="1"}', values: '0x30'}
      - {series: 'annulus_command_duration_seconds_bucket{job="a", family="whole", le="+Inf"}', values: '0+60x30'}
    promql_expr_test:
      - {expr: *now, eval_time: 9m}
      - {expr: *now, eval_time: 20m}
    alert_rule_test:
      - eval_time: 13m
        alertname: AnnulusLatencyHigh
        exp_alerts:
          - exp_labels: {job: a, family: transaction, severity: warning}
            exp_annotations:
              summary: Commands are slow
              description: The p99 latency of transaction commands of a is 995ms.
              manual: docs/monitoring.md#annuluslatencyhigh

  # The first backup precedes the test, which starts at time 0. Node 2 misses the second. Node 3 knows of none.
  - name: a backup is missed
    interval: 5m
    input_series:
      - {series: 'annulus_last_backup_timestamp_seconds{job="a", instance="1"}', values: '-129000x6 2000x3'}
      - {series: 'annulus_last_backup_timestamp_seconds{job="a", instance="2"}', values: '-129000x10'}
      - {series: 'annulus_last_backup_timestamp_seconds{job="a", instance="3"}', values: '0x10'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x10'}
    promql_expr_test:
      - {expr: *now, eval_time: 15m}
      - {expr: *now, eval_time: 40m}
    alert_rule_test:
      - eval_time: 30m
        alertname: AnnulusBackupOld
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: The last backup is old
              description: The last complete backup of a is 1d 12h 20m 0s old.
              manual: docs/monitoring.md#annulusbackupold

  # The follower of a stops for ten minutes, and its node 2 knows of no step. Cluster b never had one, and c has given it up.
  - name: the continuous backup stops
    interval: 1m
    input_series:
      - {series: 'annulus_last_step_timestamp_seconds{job="a", instance="1"}', values: '0+60x5 300x9 960+60x5'}
      - {series: 'annulus_last_step_timestamp_seconds{job="a", instance="2"}', values: '0x21'}
      - {series: 'annulus_last_step_timestamp_seconds{job="b", instance="1"}', values: '0x21'}
      - {series: 'annulus_last_step_timestamp_seconds{job="c", instance="1", steps="none"}', values: '1x21'}
    promql_expr_test:
      - {expr: *now, eval_time: 10m}
      - {expr: *now, eval_time: 12m, exp_samples: [{labels: '{alertname="AnnulusStepOld"}', value: 1}]}
      - {expr: *now, eval_time: 17m}
    alert_rule_test:
      - eval_time: 12m
        alertname: AnnulusStepOld
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: The continuous backup has stopped
              description: The last step of a is 7m 0s old.
              manual: docs/monitoring.md#annulusstepold

  # The first backup of a takes 37 hours, and its node 2 misses that. Cluster b takes none, and c is a cache.
  - name: no backup has ever finished
    interval: 5m
    input_series:
      - {series: 'annulus_last_backup_timestamp_seconds{job="a", instance="1"}', values: '0x443 130000x12'}
      - {series: 'annulus_last_backup_timestamp_seconds{job="a", instance="2"}', values: '0x456'}
      - {series: 'annulus_data_limit_bytes{job="a", instance="1"}', values: '0x456'}
      - {series: 'annulus_last_backup_timestamp_seconds{job="b", instance="1", backups="none"}', values: '0x456'}
      - {series: 'annulus_last_backup_timestamp_seconds{job="c", instance="1"}', values: '0x456'}
      - {series: 'annulus_data_limit_bytes{job="c", instance="1"}', values: '1000000x456'}
      - {series: 'annulus_node_info{job="a", instance="1", name="node-1"}', values: '1x456'}
    promql_expr_test:
      - {expr: *now, eval_time: 35h}
      - {expr: *now, eval_time: 37h30m}
    alert_rule_test:
      - eval_time: 36h30m
        alertname: AnnulusNoBackup
        exp_alerts:
          - exp_labels: {job: a, severity: warning}
            exp_annotations:
              summary: There is no backup
              description: No backup of a has ever finished.
              manual: docs/monitoring.md#annulusnobackup
