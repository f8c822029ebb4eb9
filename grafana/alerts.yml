# Prometheus alerting rules for Annulus. docs/monitoring.md has a runbook for each alert.
# Test them with: promtool test rules grafana/alerts.test.yml
#
# critical: requests are failing or data is at risk now. warning: act before that happens.
# A node restart or a rolling upgrade fires no alert.
groups:
  - name: annulus
    rules:
      # Uses the majority view, because an isolated node reports all its peers as down. Falls back to `up` if no node reports.
      - alert: AnnulusNodeDown
        expr: |
          avg by (job, node) (annulus_cluster_node_up) < 0.5
          or
          max by (job, node) (
            label_replace(last_over_time(annulus_node_info[1d]) * on (job, instance) group_left () up, "node", "$1", "name", "(.+)")
          ) == 0 unless on (job) annulus_cluster_node_up
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Node is down
          description: >-
            {{ $labels.node }} of {{ $labels.job }} has been down for 5 minutes. Other nodes store hints for it.
          manual: docs/monitoring.md#annulusnodedown

      # A node reports annulus_node_info once it serves clients. ALERTS keeps the job known through an outage of more than a day.
      - alert: AnnulusClusterDown
        expr: |
          count by (job) (up)
          and on (job) (last_over_time(annulus_node_info[1d]) or ALERTS{alertname="AnnulusClusterDown"})
          unless on (job) annulus_node_info
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: All nodes are down
          description: >-
            No node of {{ $labels.job }} has served for 2 minutes. All are down, still starting, or unreachable from Prometheus.
          manual: docs/monitoring.md#annulusclusterdown

      # Service discovery drops the targets of deleted pods, so not even `up` is left.
      - alert: AnnulusTargetsMissing
        expr: |
          count by (job) (last_over_time(annulus_node_info[1d]))
          unless on (job) (up or annulus_node_info)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A cluster has no scrape targets
          description: >-
            Prometheus has had no target in {{ $labels.job }} for 2 minutes. The cluster may be down, and no other alert can fire for it.
          manual: docs/monitoring.md#annulustargetsmissing

      # The two alerts above know only the jobs that have had a node within a day.
      - alert: AnnulusNoMetrics
        expr: vector(1) unless on () last_over_time(annulus_node_info[1d])
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: No cluster is monitored
          description: Prometheus has no metrics of any Annulus node from the last day.
          manual: docs/monitoring.md#annulusnometrics

      # Uses the best-connected node's view, because an isolated node has no quorum for any partition.
      - alert: AnnulusQuorumLost
        expr: min by (job) (annulus_arcs_without_quorum / annulus_arcs) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Quorum is lost
          description: >-
            {{ $value | humanizePercentage }} of the partitions of {{ $labels.job }} have no reachable majority of replicas.
            Their QUORUM reads and writes fail.
          manual: docs/monitoring.md#annulusquorumlost

      # Requires an hour of history, so that an initial bulk load does not fire it.
      - alert: AnnulusDiskFullSoon
        expr: |
          annulus_disk_free_bytes * on (job, instance) group_left (name) annulus_node_info
          and on (job, instance) predict_linear(annulus_disk_free_bytes[6h], 12 * 3600) < 0
          and on (job, instance) annulus_disk_free_bytes / annulus_disk_size_bytes < 0.5
          and on (job, instance) annulus_disk_free_bytes offset 1h
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Disk will be full within 12 hours
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) has {{ $value | humanize1024 }}B of free disk space. At the rate of the
            last 6 hours, the disk will be full within 12 hours.
          manual: docs/monitoring.md#annulusdiskfullsoon

      # Averaged, because a full disk still accepts an occasional write. AnnulusNodeDown and AnnulusQuorumLost cover isolated nodes.
      - alert: AnnulusWritesRefused
        expr: |
          (
            avg_over_time(annulus_writable[2m]) * on (job, instance) group_left (name) annulus_node_info
            or on (job, instance) avg_over_time(annulus_writable[2m])
          ) < 0.5
          unless on (job, instance) annulus_arcs_without_quorum == annulus_arcs
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node rejects writes
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) rejects writes: its disk is full, it reaches too few replicas for the write
            consistency level, or it has not finished starting. /health on its HTTP port gives the reason.
          manual: docs/monitoring.md#annuluswritesrefused

      - alert: AnnulusWritesStalled
        expr: |
          rate(annulus_write_stall_seconds_total[5m]) * on (job, instance) group_left (name) annulus_node_info > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Writes are stalling
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) stalls writes for {{ $value | humanizePercentage }} of the time. Flushes and
            compaction cannot keep up with the write rate.
          manual: docs/monitoring.md#annuluswritesstalled

      - alert: AnnulusTablesDamaged
        expr: annulus_tables_damaged * on (job, instance) group_left (name) annulus_node_info > 0
        labels:
          severity: critical
        annotations:
          summary: SSTables are corrupt
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) cannot read {{ $value }} of its SSTables. Their data is unavailable on this node.
          manual: docs/monitoring.md#annulustablesdamaged

      - alert: AnnulusCollectionsDamaged
        expr: annulus_collections_damaged * on (job, instance) group_left (name) annulus_node_info > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: Large collections are damaged
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) has {{ $value }} large collections with lost or outdated elements.
          manual: docs/monitoring.md#annuluscollectionsdamaged

      # If only two clocks disagree, the wrong one cannot be identified, so the alert names the cluster instead of a node.
      - alert: AnnulusClockOff
        expr: |
          annulus_cluster_clock_off * on (job, instance) group_left (name) annulus_node_info == 1
          or on (job)
          max by (job) (annulus_cluster_clocks_apart_seconds > annulus_clock_skew_limit_seconds)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Clock skew is too high
          description: >-
            {{ with $labels.name }}The clock of {{ . }} is off{{ else }}The clocks of two nodes differ{{ end }} by more
            than max-clock-skew ({{ $labels.job }}).
          manual: docs/monitoring.md#annulusclockoff

      - alert: AnnulusHintsNearLimit
        expr: |
          (
            sum by (job, instance) (annulus_hints_bytes) / on (job, instance) annulus_hints_limit_bytes > 0.8
            or
            max by (job, instance) (annulus_hints_age_seconds) / on (job, instance) annulus_hints_age_limit_seconds > 0.8
          ) * on (job, instance) group_left (name) annulus_node_info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Hints are near their limit
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) has used {{ $value | humanizePercentage }} of hints-max-bytes or
            hints-max-age. Hints beyond the limit are dropped.
          manual: docs/monitoring.md#annulushintsnearlimit

      # Suppressed while a node is down: its replicas cannot be in sync, and AnnulusNodeDown reports it.
      - alert: AnnulusCopiesDiffer
        expr: |
          (
            annulus_hints_arcs_to_compare > 0
            or
            max by (job, instance) (annulus_hints_age_seconds) > 3600
            or
            annulus_copies_overdue_arcs > 0
          ) * on (job, instance) group_left (name) annulus_node_info
          unless on (job) avg by (job, node) (annulus_cluster_node_up) < 0.5
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Replicas have been out of sync for an hour
          description: >-
            All nodes are up, but {{ $labels.name }} ({{ $labels.instance }}) reports replicas that are not in sync.
          manual: docs/monitoring.md#annuluscopiesdiffer

      # The second condition spares short-lived certificates, which are renewed automatically after two thirds of their validity.
      - alert: AnnulusCertificateExpiring
        expr: |
          (
            annulus_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
            and
            annulus_tls_certificate_expiry_timestamp_seconds - time()
              < (annulus_tls_certificate_expiry_timestamp_seconds - annulus_tls_certificate_start_timestamp_seconds) / 4
          ) * on (job, instance) group_left (name) annulus_node_info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A TLS certificate expires soon
          description: >-
            The {{ $labels.role }} certificate {{ $labels.subject }} of {{ $labels.name }} ({{ $labels.instance }})
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}.
          manual: docs/monitoring.md#annuluscertificateexpiring

      - alert: AnnulusReloadFailing
        expr: |
          (annulus_credential_reload_failing == 1) * on (job, instance) group_left (name) annulus_node_info
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: New certificates or secrets are refused
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) cannot reload its {{ $labels.files }} and keeps using the old ones.
          manual: docs/monitoring.md#annulusreloadfailing

      - alert: AnnulusHandshakeFailing
        expr: |
          (annulus_peer_handshake_failing == 1) * on (job, instance) group_left (name) annulus_node_info
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Nodes cannot open new connections to each other
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) cannot open a new connection to {{ $labels.node }}.
          manual: docs/monitoring.md#annulushandshakefailing

      - alert: AnnulusClientsPaused
        expr: |
          max by (job) (annulus_clients_paused) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Clients are paused
          description: >-
            CLIENT PAUSE holds the clients of {{ $labels.job }}.
          manual: docs/monitoring.md#annulusclientspaused

      - alert: AnnulusClientLimitReached
        expr: |
          (annulus_connections_at_limit == 1) * on (job, instance) group_left (name) annulus_node_info
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: New connections are rejected
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) is at max-clients.
          manual: docs/monitoring.md#annulusclientlimitreached

      # Suppressed on a single node, and while rebalancing may be adding replicas.
      - alert: AnnulusTooFewReplicas
        expr: |
          max by (job, dc) (annulus_replicas_missing) > 0
          unless on (job) (annulus_arcs_to_move > 0 or annulus_cluster_nodes == 1)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Keys have too few replicas
          description: >-
            Keys in {{ $labels.dc }} lack {{ $value }} of their replicas ({{ $labels.job }}).
          manual: docs/monitoring.md#annulustoofewreplicas

      # Leaves out the clients' own mistakes, such as WRONGTYPE.
      - alert: AnnulusClientErrors
        expr: |
          sum by (job) (rate(annulus_error_replies_total{code=~"BUSY|MISCONF|TIMEOUT|UNAVAILABLE"}[2m]))
            / sum by (job) (rate(annulus_command_duration_seconds_count[2m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Commands are failing
          description: >-
            {{ $value | humanizePercentage }} of the commands of {{ $labels.job }} fail with BUSY, MISCONF, TIMEOUT or UNAVAILABLE.
          manual: docs/monitoring.md#annulusclienterrors

      # By family, so that many fast reads do not hide slow scripts.
      - alert: AnnulusLatencyHigh
        expr: |
          histogram_quantile(0.99,
            sum by (job, family, le) (rate(annulus_command_duration_seconds_bucket{family=~"read|write|update|transaction"}[2m]))
          ) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Commands are slow
          description: >-
            The p99 latency of {{ $labels.family }} commands of {{ $labels.job }} is {{ $value | humanizeDuration }}.
          manual: docs/monitoring.md#annuluslatencyhigh

      # For daily backups.
      - alert: AnnulusBackupOld
        expr: |
          time() - max by (job) (annulus_last_backup_timestamp_seconds != 0) > 36 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The last backup is old
          description: >-
            The last complete backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old.
          manual: docs/monitoring.md#annulusbackupold

      # From the first step on, unless the cluster's targets have the label `steps: none`.
      - alert: AnnulusStepOld
        expr: |
          time() - max by (job) (annulus_last_step_timestamp_seconds{steps!="none"}) > 180
          unless max by (job) (annulus_last_step_timestamp_seconds) == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The continuous backup has stopped
          description: >-
            The last step of {{ $labels.job }} is {{ $value | humanizeDuration }} old.
          manual: docs/monitoring.md#annulusstepold

      # Not for a cache, nor for a cluster whose targets have the label `backups: none`.
      - alert: AnnulusNoBackup
        expr: |
          max by (job) (annulus_last_backup_timestamp_seconds{backups!="none"}) == 0
          unless on (job) annulus_data_limit_bytes > 0
        for: 36h
        labels:
          severity: warning
        annotations:
          summary: There is no backup
          description: >-
            No backup of {{ $labels.job }} has ever finished.
          manual: docs/monitoring.md#annulusnobackup
