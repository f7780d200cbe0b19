# Alerting rules for shardkv. Scrape each cluster with its own job, whose name must start with
# `shardkv`. Clusters use the same group IDs (0, 1, 2, ...), so the rules distinguish them by job.
# See docs/monitoring.md for how to respond to each alert.
groups:
  - name: shardkv
    rules:
      - alert: ShardkvNodeDown
        expr: up{job=~"shardkv.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable"
      - alert: ShardkvNodeGone
        expr: |
          group by (job, node) (max_over_time(shardkv_node_info[1h]))
            unless group by (job, node) (shardkv_node_info) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is no longer a scrape target: it is missing or was removed in the last hour"
      # If no node reports the configuration, the groups of the last day are expected.
      - alert: ShardkvGroupWithoutLeader
        expr: |
          (
            group by (job, group) (shardkv_shards_assigned)
              or group by (job, group) (max_over_time(shardkv_raft_has_leader[1d]))
                unless on (job) shardkv_shards_assigned
          ) unless max by (job, group) (shardkv_raft_has_leader) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "group {{ $labels.group }} has no leader, so its shards are unavailable"
      - alert: ShardkvShardsNotServed
        expr: max by (job, group) (shardkv_shards_not_served) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "group {{ $labels.group }} has a leader but is not serving {{ $value }} of its shards"
      - alert: ShardkvLogStalled
        expr: max by (job, group) (shardkv_raft_log_stalled) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "group {{ $labels.group }} has a leader but does not complete its writes"
      - alert: ShardkvKeysLocked
        expr: max by (job, group) (shardkv_transaction_unheard) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "keys of group {{ $labels.group }} are locked by a transaction whose home shard (coordinator) is unresponsive"
      - alert: ShardkvNodeNotReady
        expr: shardkv_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready; see GET /readyz for the reason"
      - alert: ShardkvReplicaStopped
        expr: shardkv_raft_stopped == 1
        labels: {severity: critical}
        annotations:
          summary: "the replica of group {{ $labels.group }} on {{ $labels.instance }} has stopped"
      - alert: ShardkvFewCopies
        expr: |
          max by (job, group) (shardkv_raft_voters_wished) - max by (job, group) (shardkv_raft_voters) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "group {{ $labels.group }} is under-replicated: {{ $value }} below its replication factor"
      - alert: ShardkvManyElections
        expr: sum by (job, group) (increase(shardkv_raft_elections_won_total[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "group {{ $labels.group }} has frequent leader changes"
      - alert: ShardkvFollowerFarBehind
        expr: max by (job, group, member) (shardkv_raft_follower_lag_entries) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} lags far behind the leader of group {{ $labels.group }}"
      - alert: ShardkvShardStuck
        expr: |
          sum by (job, group, phase) (
            shardkv_shards{phase!="serving"} and on (job, instance, group) shardkv_raft_leads == 1
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "shards of group {{ $labels.group }} have been stuck in phase {{ $labels.phase }} for 10 minutes"
      - alert: ShardkvSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (le, job, instance) (rate(shardkv_fsync_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "p99 fsync latency on {{ $labels.instance }} exceeds 250 ms"
      - alert: ShardkvDiskDegraded
        expr: shardkv_disk_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} is slow: most fsyncs take over 50 ms"
      - alert: ShardkvRestartUnsafe
        expr: shardkv_restart_unsafe == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} would not work after a restart; run shardkv status"
      - alert: ShardkvReplicasDiffer
        expr: shardkv_shards_differing > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "replicas of groups that {{ $labels.instance }} leads have diverged"
      - alert: ShardkvDiskNearlyFull
        expr: shardkv_disk_free_bytes / shardkv_disk_total_bytes < 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} has less than 10% free space"
      - alert: ShardkvDiskFull
        expr: shardkv_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting client writes because its free disk space is below free_percent_min or its reserve"
      - alert: ShardkvWritesKept
        expr: shardkv_kept_age_seconds > 300 or shardkv_kept_damaged > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} holds undelivered or corrupt hinted writes that are not replicated"
      - alert: ShardkvCertificateExpires
        expr: shardkv_tls_not_after_seconds - time() < 1209600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the TLS certificate or CA certificate of {{ $labels.instance }} expires within 14 days"
      # The threshold of 26 hours suits daily backups that take up to two hours. Continuous
      # backups do not count. If you run no others, use shardkv_last_backup_point_timestamp_seconds
      # here and in ShardkvNoBackup.
      - alert: ShardkvBackupOld
        expr: time() - max by (job) (shardkv_last_backup_timestamp_seconds != 0) > 93600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last successful backup is more than 26 hours old"
      # The upper bound ends the alert if `backup --follow` was stopped on purpose. It is the
      # threshold of ShardkvBackupOld, which then fires unless other backups are being taken.
      - alert: ShardkvBackupPointOld
        expr: (time() - max by (job) (shardkv_last_backup_point_timestamp_seconds != 0) <= 93600) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the newest point of the continuous backup is more than 5 minutes old"
      - alert: ShardkvNoBackup
        expr: |
          max by (job) (shardkv_last_backup_timestamp_seconds) == 0
          and max by (job) (shardkv_uptime_seconds) > 93600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the cluster has never had a backup, other than a continuous one"
      - alert: ShardkvRightsOld
        expr: (shardkv_access_age_seconds and shardkv_access_version != 0) > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot refresh permissions from the controller and may accept removed users"
      - alert: ShardkvManyRefusals
        expr: sum by (job, instance) (rate(shardkv_access_refusals_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is denying many logins or requests; see its audit.log for the callers"
      - alert: ShardkvAuditLost
        expr: increase(shardkv_audit_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "lines were dropped from the audit.log of {{ $labels.instance }}"
      - alert: ShardkvTurnsAway
        expr: sum by (job, instance, why) (rate(shardkv_operations_rejected_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting operations: {{ $labels.why }}"
      # The average ignores a short spike, and does not start over after a short lull.
      - alert: ShardkvSheddingLoad
        expr: avg_over_time(shardkv_shedding_load[5m]) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is shedding load most of the time"
      - alert: ShardkvHttpErrors
        expr: |
          sum by (job, instance) (
            rate(shardkv_http_requests_total{status=~"5..", kind!~"probe|metrics"}[5m])
          ) / sum by (job, instance) (
            rate(shardkv_http_requests_total{kind!~"probe|metrics"}[5m])
          ) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "more than 5% of HTTP requests to {{ $labels.instance }} are failing"
