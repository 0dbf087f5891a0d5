# Members are the targets of the chart, and of jobs named keydeck, etcd or etcd-NAME. Each job is one
# cluster, unless the labels namespace and keydeck_dev_cluster divide it.
groups:
  - name: keydeck
    rules:
      - record: keydeck:member_down
        expr: >-
          up{keydeck_dev_cluster!=""} == 0
          or up{job=~"keydeck|etcd|etcd-.+"} == 0
          or keydeck_repairing == 1
      - record: keydeck:voter_has_leader
        # A learner keeps reporting a leader that it has lost.
        expr: etcd_server_has_leader == 1 unless etcd_server_is_learner == 1
      - alert: EtcdQuorumLost
        expr: keydeck:member_down unless on(job, namespace, keydeck_dev_cluster) keydeck:voter_has_leader
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down, and its cluster has no leader"
          description: Writes fail. Start the members that are down, or repair the network, and run `kvctl doctor`.
      - alert: EtcdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: Writes through it fail. Run `kvctl doctor` to see which members have to return.
      - alert: EtcdMemberDown
        expr: keydeck:member_down and on(job, namespace, keydeck_dev_cluster) keydeck:voter_has_leader
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} doesn't answer, or is repairing itself"
          description: The others still have a quorum. Read its log, and start it again before another member fails.
      - alert: EtcdDatabaseFull
        # etcd adds 1 for each refused write, but subtracts only 1 when the alarm is disarmed.
        expr: >-
          max without(server_id) (etcd_debugging_server_alarms{alarm_type="NOSPACE"}) == 1
          or (max without(server_id) (etcd_debugging_server_alarms{alarm_type="NOSPACE"}) > 1
          and ignoring(alarm_type) etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.9)
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because the database is full"
          description: Choose "Free up space" in the console, or run `kvctl doctor` for the commands.
      - alert: EtcdDataCorrupt
        expr: max without(server_id) (etcd_debugging_server_alarms{alarm_type="CORRUPT"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because the members' data differs"
          description: Find the member that differs with `kvctl endpoint hashkv --cluster`, and replace it.
      - alert: EtcdDatabaseNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The database of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota"
          description: When it is full, writes fail. Free space in the console, or raise quota-backend-bytes.
      - alert: EtcdDatabaseFillsUpSoon
        # While Keydeck's early compactions work, they keep the size in use below 70 % of the quota.
        expr: >-
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes[4h], 24 * 3600) > (etcd_server_quota_backend_bytes > 0)
          unless (keydeck_auto_compaction_retention_min_seconds > 0
          and etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes < 0.7)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The database of {{ $labels.instance }} will be full within a day"
          description: Look for the prefix that grows, in the console or with `kvctl top`.
      - alert: EtcdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.032
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to write its log"
          description: Every write waits for the disks of a majority. Check whether the disk is slow or shared, or whether the member lacks processor time.
      - alert: EtcdManyLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes"
          description: Run `kvctl doctor`, and look for overloaded members, slow disks and packet loss.
      - alert: EtcdProposalsFail
        expr: rate(etcd_server_proposals_failed_total[15m]) * 900 > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} fail"
          description: Its log says why.
      - alert: KeydeckNewConnectionsFail
        # Probes of a stopped member fail too, so one of the two members must report a connection.
        expr: >-
          label_join(keydeck_peer_failed_probes >= 3, "link", "-", "Local", "Remote")
          and on(job, namespace, keydeck_dev_cluster, link)
          (label_join(etcd_network_active_peers == 1, "link", "-", "Local", "Remote")
          or label_join(etcd_network_active_peers == 1, "link", "-", "Remote", "Local"))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't open new connections to the member {{ $labels.Remote }}"
          description: After a restart, a member may be unable to rejoin. For the reason, search its log for "prober".
      - alert: KeydeckDiskAlmostFull
        expr: keydeck_disk_free_bytes < keydeck_disk_needed_bytes
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.disk }} disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free"
          description: Delete other programs' files, or enlarge the disk. A member stops when its disk is full.
      - alert: KeydeckUserStopped
        expr: max by(job, namespace, keydeck_dev_cluster, user) (keydeck_quota_user_stopped) == 1
        labels: {severity: warning}
        annotations:
          summary: "The writes of the user {{ $labels.user }} are refused, because they would fill the database"
          description: Stop the program that writes as this user. Then free space in the console, or raise quota-backend-bytes.
      - alert: KeydeckMemberRefilled
        expr: time() - keydeck_last_repair_timestamp_seconds{part="directory"} < 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had an empty or outdated data directory, and got the data from the other members"
          description: Check that its volume is mounted, before you restart another member.
      - alert: KeydeckCertificateExpires
        expr: keydeck_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate in --{{ $labels.flag }} of {{ $labels.instance }} has {{ $value | humanizeDuration }} left"
          description: Renew it. The member reads the file again for new connections.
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
      - alert: KeydeckBackupNewTimeline
        expr: last_over_time(keydeck_backup_timelines[2m]) > 1
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup at {{ $labels.instance }} has begun a new timeline"
          description: The cluster may have lost data, and a restore needs a choice. Run kvctl backup list.
      - alert: KeydeckBackupDown
        expr: avg_over_time(up{job=~".*keydeck-backup"}[10m]) < 0.5 and up
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The continuous backup at {{ $labels.instance }} isn't running"
          description: New changes aren't backed up. Read its log, and start it again.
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
          summary: "{{ $labels.cluster }} has no recent backup, or its backup is failing"
          description: The condition BackupFresh in `kubectl describe ec` says why.
