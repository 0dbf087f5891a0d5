groups:
  - name: keydeck
    rules:
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.pod }} has no leader"
          description: Writes fail. `kubectl describe ec` or the console's overview names the members that have to return.
      - alert: EtcdMemberDown
        expr: up{keydeck_dev_cluster!=""} == 0 or up{job="keydeck"} == 0 or keydeck_repairing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.pod }} doesn't answer, or is repairing itself"
          description: The cluster goes on as long as a majority of its members does.
      - alert: EtcdDatabaseNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The database of {{ $labels.pod }} uses {{ $value | humanizePercentage }} of its quota"
          description: When it is full, writes fail. Free space in the console, or raise quota-backend-bytes.
      - alert: EtcdDatabaseFillsUpSoon
        expr: predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[4h], 24 * 3600) > etcd_server_quota_backend_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The database of {{ $labels.pod }} will be full within a day"
          description: Look for the prefix that grows, in the console or with `kvctl top`.
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.pod }} takes {{ $value | humanizeDuration }} for a write"
          description: Every write waits for the disks of a majority. Use faster volumes, or move other programs away.
      - alert: EtcdManyLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.pod }} has seen {{ $value | humanize }} leader changes in 15 minutes"
          description: Members are overloaded, or the network between them fails now and then.
      - alert: EtcdProposalsFail
        expr: rate(etcd_server_proposals_failed_total[15m]) * 900 > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.pod }} fail"
          description: Its log says why.
  - name: keydeck-backup
    rules:
      - alert: KeydeckBackupBehind
        # The last values bridge restarts. A runner that is refused never gets a snapshot's time.
        expr: >-
          last_over_time(keydeck_backup_lag_seconds[2m]) > 60
          or last_over_time(keydeck_backup_failing[2m]) == 1
          or last_over_time(keydeck_backup_snapshot_timestamp_seconds[2m]) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The continuous backup at {{ $labels.instance }} is behind or failing"
          description: Its log says why.
      - alert: KeydeckBackupDown
        expr: avg_over_time(up{job=~".*keydeck-backup"}[10m]) < 0.5 and up
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The continuous backup at {{ $labels.instance }} isn't running"
          description: Its log says why it ends.
  - name: keydeck-operator
    rules:
      - alert: KeydeckOperatorFails
        expr: increase(keydeck_operator_reconcile_failures_total[15m]) > 20
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The operator can't bring {{ $labels.cluster }} to its spec"
          description: Its log says why.
      - alert: KeydeckOperatorDown
        # Without an operator, the members' targets disappear with their pods.
        expr: >-
          absent(keydeck_operator_clusters > 0) and on() up{keydeck_dev_cluster!=""}
          or absent(keydeck_operator_clusters) and on()
          (up{job=~".*keydeck-operator"} or last_over_time(up{keydeck_dev_cluster!=""}[1d]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No operator looks after the EtcdClusters
          description: Until it runs, deleted or evicted members don't return.
      - alert: KeydeckClusterSplit
        expr: keydeck_operator_condition{condition="Split"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The members of {{ $labels.cluster }} disagree about the cluster"
          description: The operator waits for your decision. `kubectl describe ec` has the evidence.
      - alert: KeydeckQuorumLost
        expr: keydeck_operator_condition{condition="QuorumLost"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} has no quorum"
          description: Writes fail. The condition QuorumLost in `kubectl describe ec` says what to do.
      - alert: KeydeckClusterUnavailable
        # A cluster that is stopped or still starting isn't degraded.
        expr: >-
          keydeck_operator_condition{condition="Available"} != 1
          and ignoring(condition) keydeck_operator_condition{condition="Degraded"} == 1
          unless ignoring(condition) keydeck_operator_condition{condition="QuorumLost"} == 1
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} isn't known to serve clients"
          description: "`kubectl describe ec` says why."
      - alert: KeydeckClusterNotCompared
        expr: keydeck_operator_condition{condition="Split"} == -1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The operator can't compare the members of {{ $labels.cluster }}"
          description: Their data could differ without an alert. `kubectl describe ec` says why.
      - alert: KeydeckClusterDegraded
        expr: keydeck_operator_condition{condition="Degraded"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} lacks a member, or needs attention"
          description: "`kubectl describe ec` says why."
      - alert: KeydeckBackupStale
        expr: keydeck_operator_condition{condition="BackupFresh"} != 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} has no recent backup"
          description: The condition BackupFresh in `kubectl describe ec` says why.
