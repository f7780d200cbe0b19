# Unit tests for alerts.yaml. Run `promtool test rules alerts_test.yaml` in this directory.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a node is down
    interval: 30s
    input_series:
      - {series: 'up{job="shardkv", instance="n1:7402"}', values: "1 1 0x20"}
      - {series: 'up{job="shardkv", instance="n2:7402"}', values: "1x22"}
      - {series: 'up{job="other", instance="x"}', values: "0x22"}
    alert_rule_test:
      - {eval_time: 90s, alertname: ShardkvNodeDown, exp_alerts: []}
      - eval_time: 5m
        alertname: ShardkvNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: shardkv, instance: "n1:7402"}
            exp_annotations: {summary: "n1:7402 is down or unreachable"}

  - name: a leaderless group fires one alert, and none fires if any node knows a leader
    interval: 15s
    input_series:
      - {series: 'shardkv_raft_has_leader{group="1", instance="n1"}', values: "1 1 0x20"}
      - {series: 'shardkv_raft_has_leader{group="1", instance="n2"}', values: "1 1 0x20"}
      - {series: 'shardkv_raft_has_leader{group="2", instance="n1"}', values: "0x22"}
      - {series: 'shardkv_raft_has_leader{group="2", instance="n2"}', values: "1x22"}
    alert_rule_test:
      - {eval_time: 45s, alertname: ShardkvGroupWithoutLeader, exp_alerts: []}
      - eval_time: 3m
        alertname: ShardkvGroupWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical, group: "1"}
            exp_annotations: {summary: "group 1 has no leader, so its shards are unavailable"}

  - name: a group whose nodes are all down fires an alert, but one that has left does not
    interval: 15s
    input_series:
      - {series: 'shardkv_shards_assigned{group="1", instance="n1"}', values: "32x22"}
      - {series: 'shardkv_shards_assigned{group="2", instance="n1"}', values: "32x22"}
      - {series: 'shardkv_raft_has_leader{group="1", instance="n1"}', values: "1x22"}
      - {series: 'shardkv_raft_has_leader{group="3", instance="n3"}', values: "1 1 stale"}
    alert_rule_test:
      - eval_time: 3m
        alertname: ShardkvGroupWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical, group: "2"}
            exp_annotations: {summary: "group 2 has no leader, so its shards are unavailable"}

  - name: a healthy cluster does not mask a leaderless group in another cluster
    interval: 15s
    input_series:
      - {series: 'shardkv_raft_has_leader{group="1", instance="n1", job="shardkv"}', values: "1 1 0x20"}
      - {series: 'shardkv_raft_has_leader{group="1", instance="s1", job="shardkv-staging"}', values: "1x22"}
    alert_rule_test:
      - eval_time: 3m
        alertname: ShardkvGroupWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical, group: "1", job: shardkv}
            exp_annotations: {summary: "group 1 has no leader, so its shards are unavailable"}

  - name: unserved shards fire an alert, but a briefly delayed configuration does not
    interval: 30s
    input_series:
      - {series: 'shardkv_shards_not_served{group="1", instance="n1"}', values: "0 32x20"}
      - {series: 'shardkv_shards_not_served{group="2", instance="n2"}', values: "0 5 0x19"}
    alert_rule_test:
      - eval_time: 5m
        alertname: ShardkvShardsNotServed
        exp_alerts:
          - exp_labels: {severity: critical, group: "1"}
            exp_annotations: {summary: "group 1 has a leader but is not serving 32 of its shards"}

  - name: a stalled log fires an alert, but one slow write does not
    interval: 30s
    input_series:
      - {series: 'shardkv_raft_log_stalled{group="1", instance="n1"}', values: "0 1x20"}
      - {series: 'shardkv_raft_log_stalled{group="2", instance="n2"}', values: "0x9 1 0x10"}
    alert_rule_test:
      - eval_time: 5m
        alertname: ShardkvLogStalled
        exp_alerts:
          - exp_labels: {severity: critical, group: "1"}
            exp_annotations: {summary: "group 1 has a leader but does not complete its writes"}

  - name: keys blocked by an unresponsive coordinator fire an alert, but a brief wait does not
    interval: 30s
    input_series:
      - {series: 'shardkv_transaction_unheard{group="1", instance="n1"}', values: "0 2x20"}
      - {series: 'shardkv_transaction_unheard{group="2", instance="n2"}', values: "0 1 0x19"}
    alert_rule_test:
      - eval_time: 5m
        alertname: ShardkvKeysLocked
        exp_alerts:
          - exp_labels: {severity: critical, group: "1"}
            exp_annotations: {summary: "keys of group 1 are locked by a transaction whose home shard (coordinator) is unresponsive"}

  - name: a node disappears from the scrape targets, as an unscheduled pod does
    interval: 1m
    input_series:
      - {series: 'shardkv_node_info{node="n1", job="shardkv"}', values: "1x5 stale _x20"}
      - {series: 'shardkv_node_info{node="n2", job="shardkv"}', values: "1x25"}
    alert_rule_test:
      - {eval_time: 8m, alertname: ShardkvNodeGone, exp_alerts: []}
      - eval_time: 15m
        alertname: ShardkvNodeGone
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, job: shardkv}
            exp_annotations: {summary: "n1 is no longer a scrape target: it is missing or was removed in the last hour"}

  - name: only a group below its replication factor fires an alert
    interval: 1m
    input_series:
      - {series: 'shardkv_raft_voters{group="1", instance="n1"}', values: "1x30"}
      - {series: 'shardkv_raft_voters_wished{group="1", instance="n1"}', values: "3x30"}
      - {series: 'shardkv_raft_voters{group="2", instance="n1"}', values: "1x30"}
      - {series: 'shardkv_raft_voters_wished{group="2", instance="n1"}', values: "1x30"}
    alert_rule_test:
      - {eval_time: 10m, alertname: ShardkvFewCopies, exp_alerts: []}
      - eval_time: 20m
        alertname: ShardkvFewCopies
        exp_alerts:
          - exp_labels: {severity: warning, group: "1"}
            exp_annotations: {summary: "group 1 is under-replicated: 2 below its replication factor"}

  - name: only a certificate that expires soon fires an alert
    interval: 1m
    input_series:
      - {series: 'shardkv_tls_not_after_seconds{instance="n1"}', values: "864000x10"}
      - {series: 'shardkv_tls_not_after_seconds{instance="n2"}', values: "8640000x10"}
    alert_rule_test:
      - eval_time: 6m
        alertname: ShardkvCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "the TLS certificate or CA certificate of n1 expires within 14 days"}

  - name: only old or corrupt hinted writes fire an alert
    interval: 1m
    input_series:
      - {series: 'shardkv_kept_age_seconds{instance="n1"}', values: "0+60x10"}
      - {series: 'shardkv_kept_age_seconds{instance="n2"}', values: "0 60 120 0x7"}
      - {series: 'shardkv_kept_damaged{instance="n2"}', values: "0x10"}
      - {series: 'shardkv_kept_damaged{instance="n3"}', values: "1x10"}
    alert_rule_test:
      - eval_time: 8m
        alertname: ShardkvWritesKept
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "n1 holds undelivered or corrupt hinted writes that are not replicated"}
          - exp_labels: {severity: warning, instance: n3}
            exp_annotations: {summary: "n3 holds undelivered or corrupt hinted writes that are not replicated"}

  - name: a node that stays unready fires an alert, but a starting node does not
    interval: 30s
    input_series:
      - {series: 'shardkv_ready{instance="n1"}', values: "0x20"}
      - {series: 'shardkv_ready{instance="n2"}', values: "0 0 1x18"}
    alert_rule_test:
      - eval_time: 5m
        alertname: ShardkvNodeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "n1 is not ready; see GET /readyz for the reason"}

  - name: a stopped replica fires an alert immediately
    interval: 30s
    input_series:
      - {series: 'shardkv_raft_stopped{group="1", instance="n1"}', values: "0 1 1"}
      - {series: 'shardkv_raft_stopped{group="2", instance="n1"}', values: "0 0 0"}
    alert_rule_test:
      - eval_time: 30s
        alertname: ShardkvReplicaStopped
        exp_alerts:
          - exp_labels: {severity: critical, group: "1", instance: n1}
            exp_annotations: {summary: "the replica of group 1 on n1 has stopped"}

  - name: elections are summed over all nodes, and a single election fires no alert
    interval: 1m
    input_series:
      - {series: 'shardkv_raft_elections_won_total{group="1", instance="n1"}', values: "0 1 2 3 4 4 4 4 4 4 4 4"}
      - {series: 'shardkv_raft_elections_won_total{group="1", instance="n2"}', values: "0 0 1 2 3 3 3 3 3 3 3 3"}
      - {series: 'shardkv_raft_elections_won_total{group="2", instance="n1"}', values: "1 1 1 2 2 2 2 2 2 2 2 2"}
    alert_rule_test:
      - eval_time: 8m
        alertname: ShardkvManyElections
        exp_alerts:
          - exp_labels: {severity: warning, group: "1"}
            exp_annotations: {summary: "group 1 has frequent leader changes"}

  - name: a lagging follower fires an alert unless it catches up
    interval: 1m
    input_series:
      - {series: 'shardkv_raft_follower_lag_entries{group="1", member="n2", instance="n1"}', values: "20000x10"}
      - {series: 'shardkv_raft_follower_lag_entries{group="1", member="n3", instance="n1"}', values: "20000 20000 50x9"}
    alert_rule_test:
      - eval_time: 8m
        alertname: ShardkvFollowerFarBehind
        exp_alerts:
          - exp_labels: {severity: warning, group: "1", member: n2}
            exp_annotations: {summary: "n2 lags far behind the leader of group 1"}

  - name: stuck shards, including parked ones, are counted on the leader only
    interval: 1m
    input_series:
      - {series: 'shardkv_raft_leads{group="1", instance="n1"}', values: "1x20"}
      - {series: 'shardkv_raft_leads{group="1", instance="n2"}', values: "0x20"}
      - {series: 'shardkv_shards{group="1", phase="arriving", instance="n1"}', values: "3x20"}
      - {series: 'shardkv_shards{group="1", phase="serving", instance="n1"}', values: "9x20"}
      - {series: 'shardkv_shards{group="1", phase="moving", instance="n2"}', values: "3x20"}
    alert_rule_test:
      - {eval_time: 9m, alertname: ShardkvShardStuck, exp_alerts: []}
      - eval_time: 12m
        alertname: ShardkvShardStuck
        exp_alerts:
          - exp_labels: {severity: warning, group: "1", phase: arriving}
            exp_annotations: {summary: "shards of group 1 have been stuck in phase arriving for 10 minutes"}

  - name: a slow disk is detected by its p99 fsync latency
    interval: 1m
    input_series:
      - {series: 'shardkv_fsync_seconds_bucket{database="log", le="0.1", instance="n1"}', values: "0+90x15"}
      - {series: 'shardkv_fsync_seconds_bucket{database="log", le="1", instance="n1"}', values: "0+100x15"}
      - {series: 'shardkv_fsync_seconds_bucket{database="log", le="+Inf", instance="n1"}', values: "0+100x15"}
      - {series: 'shardkv_fsync_seconds_bucket{database="log", le="0.1", instance="n2"}', values: "0+100x15"}
      - {series: 'shardkv_fsync_seconds_bucket{database="log", le="1", instance="n2"}', values: "0+100x15"}
      - {series: 'shardkv_fsync_seconds_bucket{database="log", le="+Inf", instance="n2"}', values: "0+100x15"}
    alert_rule_test:
      - eval_time: 12m
        alertname: ShardkvSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "p99 fsync latency on n1 exceeds 250 ms"}

  - name: a disk that stays slow fires an alert, but a slow minute does not
    interval: 1m
    input_series:
      - {series: 'shardkv_disk_slow{instance="n1"}', values: "1x10"}
      - {series: 'shardkv_disk_slow{instance="n2"}', values: "0x4 1 1 0x3"}
    alert_rule_test:
      - eval_time: 6m
        alertname: ShardkvDiskDegraded
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "the disk of n1 is slow: most fsyncs take over 50 ms"}

  - name: a restart rehearsal that keeps failing fires an alert
    interval: 1m
    input_series:
      - {series: 'shardkv_restart_unsafe{instance="n1"}', values: "1x5"}
      - {series: 'shardkv_restart_unsafe{instance="n2"}', values: "0 0 0 1 0"}
    alert_rule_test:
      - eval_time: 3m
        alertname: ShardkvRestartUnsafe
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "n1 would not work after a restart; run shardkv status"}

  - name: sustained load shedding fires an alert despite a lull, but a spike does not
    interval: 1m
    input_series:
      - {series: 'shardkv_shedding_load{instance="n1"}', values: "1x6 0 1 1"}
      - {series: 'shardkv_shedding_load{instance="n2"}', values: "0x5 1 1 0 0"}
    alert_rule_test:
      - eval_time: 8m
        alertname: ShardkvSheddingLoad
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "n1 is shedding load most of the time"}

  - name: a disk is nearly full
    interval: 1m
    input_series:
      - {series: 'shardkv_disk_free_bytes{instance="n1"}', values: "1e9x10"}
      - {series: 'shardkv_disk_free_bytes{instance="n2"}', values: "3e9x10"}
      - {series: 'shardkv_disk_total_bytes{instance="n1"}', values: "2e10x10"}
      - {series: 'shardkv_disk_total_bytes{instance="n2"}', values: "2e10x10"}
    alert_rule_test:
      - eval_time: 6m
        alertname: ShardkvDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "the disk of n1 has less than 10% free space"}

  - name: diverged replicas fire an alert unless they are replaced promptly
    interval: 1m
    input_series:
      - {series: 'shardkv_shards_differing{instance="n1"}', values: "2x20"}
      - {series: 'shardkv_shards_differing{instance="n2"}', values: "1x5 0x15"}
    alert_rule_test:
      - eval_time: 18m
        alertname: ShardkvReplicasDiffer
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "replicas of groups that n1 leads have diverged"}

  - name: a disk below the watermark fires an alert, but a brief dip does not
    interval: 1m
    input_series:
      - {series: 'shardkv_disk_full{instance="n1"}', values: "1x10"}
      - {series: 'shardkv_disk_full{instance="n2"}', values: "0 1 0x8"}
    alert_rule_test:
      - eval_time: 4m
        alertname: ShardkvDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "n1 is rejecting client writes because its free disk space is below free_percent_min or its reserve"}

  - name: stale permissions fire an alert only if the cluster has users
    interval: 1m
    input_series:
      - {series: 'shardkv_access_age_seconds{instance="n1"}', values: "1+60x5"}
      - {series: 'shardkv_access_age_seconds{instance="n2"}', values: "1x5"}
      - {series: 'shardkv_access_age_seconds{instance="open"}', values: "1+60x5"}
      - {series: 'shardkv_access_version{instance="n1"}', values: "7x5"}
      - {series: 'shardkv_access_version{instance="n2"}', values: "7x5"}
      - {series: 'shardkv_access_version{instance="open"}', values: "0x5"}
    alert_rule_test:
      - eval_time: 3m
        alertname: ShardkvRightsOld
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "n1 cannot refresh permissions from the controller and may accept removed users"}

  - name: sustained access denials fire an alert, but a few mistyped passwords do not
    interval: 1m
    input_series:
      - {series: 'shardkv_access_refusals_total{door="http", instance="n1"}', values: "0+300x15"}
      - {series: 'shardkv_access_refusals_total{door="http", instance="n2"}', values: "0+3x15"}
    alert_rule_test:
      - eval_time: 12m
        alertname: ShardkvManyRefusals
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "n1 is denying many logins or requests; see its audit.log for the callers"}

  - name: only recently dropped audit log lines fire an alert
    interval: 1m
    input_series:
      - {series: 'shardkv_audit_lost_total{instance="n1"}', values: "0x12 4x3"}
      - {series: 'shardkv_audit_lost_total{instance="n2"}', values: "0 4x14"}
    alert_rule_test:
      - eval_time: 15m
        alertname: ShardkvAuditLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "lines were dropped from the audit.log of n1"}

  - name: sustained rejection of operations fires an alert
    interval: 1m
    input_series:
      - {series: 'shardkv_operations_rejected_total{why="overloaded", instance="n1"}', values: "0+300x15"}
      - {series: 'shardkv_operations_rejected_total{why="overloaded", instance="n2"}', values: "0 30 30x14"}
    alert_rule_test:
      - eval_time: 12m
        alertname: ShardkvTurnsAway
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, why: overloaded}
            exp_annotations: {summary: "n1 is rejecting operations: overloaded"}

  # Tests start at time 0, so a backup at -93300 becomes 26 hours old after five minutes.
  - name: an old backup fires one alert until the next backup, even if a node has a stale time
    interval: 1m
    input_series:
      - {series: 'shardkv_last_backup_timestamp_seconds{job="a", instance="n1"}', values: "-93300x12 780x3"}
      - {series: 'shardkv_last_backup_timestamp_seconds{job="a", instance="n2"}', values: "-93300x16"}
      - {series: 'shardkv_last_backup_timestamp_seconds{job="b", instance="n3"}', values: "-60x16"}
    alert_rule_test:
      - {eval_time: 9m, alertname: ShardkvBackupOld, exp_alerts: []}
      - eval_time: 12m
        alertname: ShardkvBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "the last successful backup is more than 26 hours old"}
      - {eval_time: 15m, alertname: ShardkvBackupOld, exp_alerts: []}

  - name: an old point fires one alert until the next point, even if a node has a stale time
    interval: 1m
    input_series:
      - {series: 'shardkv_last_backup_point_timestamp_seconds{job="a", instance="n1"}', values: "60x9 600+60x2"}
      - {series: 'shardkv_last_backup_point_timestamp_seconds{job="a", instance="n2"}', values: "60x12"}
      - {series: 'shardkv_last_backup_point_timestamp_seconds{job="b", instance="n3"}', values: "-60+60x12"}
    alert_rule_test:
      - {eval_time: 7m, alertname: ShardkvBackupPointOld, exp_alerts: []}
      - eval_time: 7m30s
        alertname: ShardkvBackupPointOld
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "the newest point of the continuous backup is more than 5 minutes old"}
      - {eval_time: 10m, alertname: ShardkvBackupPointOld, exp_alerts: []}

  - name: no point alert fires without a continuous backup, or with the longest interval between points
    interval: 1m
    input_series:
      - {series: 'shardkv_last_backup_point_timestamp_seconds{job="never", instance="n1"}', values: "0x12"}
      - {series: 'shardkv_last_backup_point_timestamp_seconds{job="slow", instance="n2"}', values: "5x5 305x4 605x2"}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: ShardkvBackupPointOld, exp_alerts: []}
      - {eval_time: 10m30s, alertname: ShardkvBackupPointOld, exp_alerts: []}

  - name: after 26 hours without a point, the alert for an old backup replaces the point alert
    interval: 1m
    input_series:
      - {series: 'shardkv_last_backup_point_timestamp_seconds{job="a", instance="n1"}', values: "-93300x12"}
      - {series: 'shardkv_last_backup_timestamp_seconds{job="a", instance="n1"}', values: "-93300x12"}
    alert_rule_test:
      - eval_time: 5m
        alertname: ShardkvBackupPointOld
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "the newest point of the continuous backup is more than 5 minutes old"}
      - {eval_time: 6m, alertname: ShardkvBackupPointOld, exp_alerts: []}
      - eval_time: 11m
        alertname: ShardkvBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "the last successful backup is more than 26 hours old"}

  - name: a cluster without any backup fires an alert, unless it has just started
    interval: 1m
    input_series:
      - {series: 'shardkv_last_backup_timestamp_seconds{job="old", instance="n1"}', values: "0x8"}
      - {series: 'shardkv_uptime_seconds{job="old", instance="n1"}', values: "100000+60x8"}
      - {series: 'shardkv_last_backup_timestamp_seconds{job="new", instance="n2"}', values: "0x8"}
      - {series: 'shardkv_uptime_seconds{job="new", instance="n2"}', values: "0+60x8"}
      - {series: 'shardkv_last_backup_timestamp_seconds{job="safe", instance="n3"}', values: "1x8"}
      - {series: 'shardkv_uptime_seconds{job="safe", instance="n3"}', values: "100000+60x8"}
    alert_rule_test:
      - eval_time: 7m
        alertname: ShardkvNoBackup
        exp_alerts:
          - exp_labels: {severity: warning, job: old}
            exp_annotations: {summary: "the cluster has never had a backup, other than a continuous one"}

  - name: the HTTP error ratio counts server errors but not client errors
    interval: 1m
    input_series:
      - {series: 'shardkv_http_requests_total{kind="get", status="200", instance="n1"}', values: "0+90x15"}
      - {series: 'shardkv_http_requests_total{kind="get", status="503", instance="n1"}', values: "0+10x15"}
      - {series: 'shardkv_http_requests_total{kind="get", status="200", instance="n2"}', values: "0+90x15"}
      - {series: 'shardkv_http_requests_total{kind="get", status="404", instance="n2"}', values: "0+90x15"}
      - {series: 'shardkv_http_requests_total{kind="get", status="503", instance="n2"}', values: "0+1x15"}
    alert_rule_test:
      - eval_time: 12m
        alertname: ShardkvHttpErrors
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "more than 5% of HTTP requests to n1 are failing"}
