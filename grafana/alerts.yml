# Alerts of Annulus for Prometheus: few, and each worth waking up for. docs/monitoring.md has a section on each: what it means,
# what happens by itself, what to do. alerts.test.yml tests them: promtool test rules grafana/alerts.test.yml
#
# severity: critical, clients are refused or data is at risk now; warning, it will come to that if nobody sees to it.
# A restart of one node, or an upgrade node by node, fires none of them.
groups:
  - name: annulus
    rules:
      # As most members see it: one that is cut off takes all others for down. Where nobody is left who could tell, Prometheus does.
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
          summary: A node is down
          description: >-
            {{ $labels.node }} of {{ $labels.job }} has been down for 5 minutes. The others keep what it misses.
          manual: docs/monitoring.md#annulusnodedown

      # As the node sees it that can reach the most: one that is cut off reaches nobody.
      - alert: AnnulusQuorumLost
        expr: min by (job) (annulus_arcs_without_quorum / annulus_arcs) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Clients are refused, too many copies are gone
          description: >-
            Of {{ $value | humanizePercentage }} of the keys of {{ $labels.job }} no majority of the copies can be reached: reads
            and writes at QUORUM fail.
          manual: docs/monitoring.md#annulusquorumlost

      # After an hour at the earliest: a first load of data says nothing of what follows.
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
          summary: A disk is full within 12 hours
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) has {{ $value | humanize1024 }}B left on its disk, which is full within 12
            hours if it fills as in the last 6.
          manual: docs/monitoring.md#annulusdiskfullsoon

      # On a full disk single values are still taken now and then. A node that reaches nobody is left to the two alerts above.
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
          summary: A node refuses new values
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) refuses new values: its disk is full, it reaches too few others for the level
            of writes, or it does not get ready. /health of its HTTP port says which.
          manual: docs/monitoring.md#annuluswritesrefused

      - alert: AnnulusWritesStalled
        expr: |
          rate(annulus_write_stall_seconds_total[5m]) * on (job, instance) group_left (name) annulus_node_info > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Writes stand still again and again
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) lets no write in for {{ $value | humanizePercentage }} of the time: its disk
            is too slow for what clients write.
          manual: docs/monitoring.md#annuluswritesstalled

      - alert: AnnulusTablesDamaged
        expr: annulus_tables_damaged * on (job, instance) group_left (name) annulus_node_info > 0
        labels:
          severity: critical
        annotations:
          summary: Data on a disk is damaged
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) cannot read {{ $value }} of its table files. What they hold is missing there.
          manual: docs/monitoring.md#annulustablesdamaged

      # Of two clocks that differ nobody knows which is wrong: then the cluster is named, not a node.
      - alert: AnnulusClockOff
        expr: |
          annulus_cluster_clock_off * on (job, instance) group_left (name) annulus_node_info == 1
          or on (job)
          max by (job) (annulus_cluster_clocks_apart_seconds > annulus_clock_skew_limit_seconds)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A machine's clock is wrong
          description: >-
            {{ with $labels.name }}The clock of the machine of {{ . }} differs{{ else }}Clocks of two machines differ{{ end }} by more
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
          summary: What a node has missed will soon be dropped
          description: >-
            {{ $labels.name }} ({{ $labels.instance }}) keeps writes for a node that is away, and has used
            {{ $value | humanizePercentage }} of the room or time for them. What comes after is not kept.
          manual: docs/monitoring.md#annulushintsnearlimit

      # While a node is down its copies cannot be alike: that is told above.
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
          summary: Copies have not been alike for an hour
          description: >-
            Though all nodes are up, {{ $labels.name }} ({{ $labels.instance }}) knows of writes that another node has still not got.
          manual: docs/monitoring.md#annuluscopiesdiffer
