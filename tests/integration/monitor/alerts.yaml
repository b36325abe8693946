# Input for `promtool test rules`: one scenario per alert. Series last 90 minutes.
rule_files: [../../../examples/alerts.yaml]
evaluation_interval: 10s
tests:
  - interval: 10s
    input_series:
      # No leader after five minutes.
      - {series: 'zmqraft_has_leader{job="raft", instance="a:80", peer="a"}', values: "1x30 0x500"}
      - {series: 'zmqraft_has_leader{job="raft", instance="b:80", peer="b"}', values: "1x30 0x500"}
      - {series: 'zmqraft_up{job="raft", instance="a:80", peer="a"}', values: "1x30 0x500"}
      # All processes of this cluster exit.
      - {series: 'zmqraft_has_leader{job="gone", instance="a:80", peer="a"}', values: "1x30 stale"}
      - {series: 'zmqraft_follower_contact_age_seconds{instance="a:80", peer="a", follower="b"}', values: "0.05x30 20x500"}
      - {series: 'zmqraft_follower_contact_age_seconds{instance="a:80", peer="a", follower="c"}', values: "0.05x530"}
      - {series: 'zmqraft_failovers_total{instance="a:80", peer="a"}', values: "1x30 1+1x500"}
      - {series: 'zmqraft_sync_seconds_bucket{instance="a:80", peer="a", le="0.1"}', values: "0+90x530"}
      - {series: 'zmqraft_sync_seconds_bucket{instance="a:80", peer="a", le="0.25"}', values: "0+100x530"}
      - {series: 'zmqraft_sync_seconds_bucket{instance="a:80", peer="a", le="+Inf"}', values: "0+100x530"}
      - {series: 'zmqraft_last_index{instance="a:80", peer="a"}', values: "50000x530"}
      - {series: 'zmqraft_follower_match_index{instance="a:80", peer="a", follower="b"}', values: "100x530"}
      - {series: 'zmqraft_follower_match_index{instance="a:80", peer="a", follower="c"}', values: "49999x530"}
      - {series: 'zmqraft_read_replica_following{instance="d:80", peer="d"}', values: "1x30 0x500"}
      - {series: 'zmqraft_read_replica_following{instance="e:80", peer="e"}', values: "1x530"}
      - {series: 'zmqraft_read_replica_lag_entries{instance="e:80", peer="e"}', values: "500x530"}
      - {series: 'zmqraft_read_replica_following{instance="f:80", peer="f"}', values: "1x530"}
      - {series: 'zmqraft_read_replica_lag_entries{instance="f:80", peer="f"}', values: "0x30 20000x500"}
      - {series: 'zmqraft_disk_free_bytes{instance="a:80", peer="a"}', values: "15000000000-10000000x530"}
      - {series: 'zmqraft_disk_free_bytes{instance="b:80", peer="b"}', values: "20000000000x530"}
      - {series: 'zmqraft_compaction_failing{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_compaction_failing{instance="b:80", peer="b"}', values: "0x530"}
      - {series: 'zmqraft_damaged_files{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_diverged_members{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_replica_healthy{instance="a:80", peer="a"}', values: "1x30 0x500"}
      # The replica of this peer was repaired at once.
      - {series: 'zmqraft_replica_failures_total{instance="b:80", peer="b"}', values: "0x30 1x500"}
      - {series: 'zmqraft_commands_total{instance="a:80", peer="a", command="Box.pay", outcome="bug"}', values: "0x30 1+1x500"}
      # The first and only call of this command is aborted.
      - {series: 'zmqraft_commands_total{instance="a:80", peer="a", command="Box.spin", outcome="aborted"}', values: "_x480 1x50"}
      # Exceptions that a command raises on purpose are normal.
      - {series: 'zmqraft_commands_total{instance="a:80", peer="a", command="Box.hold", outcome="exception"}', values: "0+10x530"}
      - {series: 'zmqraft_slow_commands_total{instance="a:80", peer="a", command="Box.hold"}', values: "0+1x530"}
      - {series: 'zmqraft_slow_commands_total{instance="a:80", peer="a", command="Box.pay"}', values: "0x30 1+1x500"}
      # A timer is retried for three minutes, and then stays in the list of failed timers.
      - {series: 'zmqraft_timers_retrying{instance="a:80", peer="a"}', values: "0x30 1x17 0x482"}
      - {series: 'zmqraft_timers_waiting{instance="a:80", peer="a"}', values: "0x531"}
      - {series: 'zmqraft_timers_failed{instance="a:80", peer="a"}', values: "0x48 1x482"}
      - {series: 'zmqraft_migrations_failed{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_migrations_waiting{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_orphans{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_abandoned_threads{instance="a:80", peer="a"}', values: "0x30 1x500"}
      - {series: 'zmqraft_objects_outdated{instance="a:80", peer="a"}', values: "0x530"}
      - {series: 'zmqraft_idempotency_bytes{instance="a:80", peer="a"}', values: "10x30 90x500"}
      - {series: 'zmqraft_idempotency_limit_bytes{instance="a:80", peer="a"}', values: "100x530"}
      - {series: 'zmqraft_idempotency_window_seconds{instance="a:80", peer="a"}', values: "1100x530"}
      - {series: 'zmqraft_idempotency_window_min_seconds{instance="a:80", peer="a"}', values: "600x530"}
      # This cluster's quota for keys is full, but they are kept for long enough.
      - {series: 'zmqraft_idempotency_bytes{job="busy"}', values: "100x530"}
      - {series: 'zmqraft_idempotency_limit_bytes{job="busy"}', values: "100x530"}
      - {series: 'zmqraft_idempotency_window_seconds{job="busy"}', values: "1300x530"}
      - {series: 'zmqraft_idempotency_window_min_seconds{job="busy"}', values: "600x530"}
      # Its state is at 16% of the quota, which it will fill in 23 hours. Another one needs 26 hours.
      - {series: 'zmqraft_objects_bytes{job="busy"}', values: "1000+1x530"}
      - {series: 'zmqraft_objects_limit_bytes{job="busy"}', values: "9790x530"}
      - {series: 'zmqraft_objects_bytes{job="calm"}', values: "1000+1x530"}
      - {series: 'zmqraft_objects_limit_bytes{job="calm"}', values: "10870x530"}
      - {series: 'zmqraft_objects_bytes{instance="a:80", peer="a"}', values: "10x30 90x500"}
      - {series: 'zmqraft_objects_limit_bytes{instance="a:80", peer="a"}', values: "100x530"}
      - {series: 'zmqraft_jobs{instance="a:80", peer="a", queue="q", state="dead"}', values: "0x30 1x500"}
      - {series: 'zmqraft_jobs_oldest_ready_seconds{instance="a:80", peer="a", queue="q"}', values: "0+10x530"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", peer="b"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ZmqraftReplicaFailed"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 85m
        exp_samples:
          - {labels: '{alertname="ZmqraftNoLeader"}', value: 2}
          - {labels: '{alertname="ZmqraftMemberDown"}', value: 1}
          - {labels: '{alertname="ZmqraftPeerUnresponsive"}', value: 1}
          - {labels: '{alertname="ZmqraftFrequentElections"}', value: 1}
          - {labels: '{alertname="ZmqraftSlowSyncs"}', value: 1}
          - {labels: '{alertname="ZmqraftFollowerBehind"}', value: 1}
          - {labels: '{alertname="ZmqraftReadReplicaBehind"}', value: 2}
          - {labels: '{alertname="ZmqraftDiskFilling"}', value: 1}
          - {labels: '{alertname="ZmqraftCompactionFailing"}', value: 1}
          - {labels: '{alertname="ZmqraftFilesDamaged"}', value: 1}
          - {labels: '{alertname="ZmqraftReplicasDiverged"}', value: 1}
          - {labels: '{alertname="ZmqraftReplicaFailed"}', value: 1}
          - {labels: '{alertname="ZmqraftCommandFailing"}', value: 2}
          - {labels: '{alertname="ZmqraftCommandSlow"}', value: 1}
          - {labels: '{alertname="ZmqraftTimersFailing"}', value: 1}
          - {labels: '{alertname="ZmqraftMigrationFailed"}', value: 1}
          - {labels: '{alertname="ZmqraftDeployIncomplete"}', value: 1}
          - {labels: '{alertname="ZmqraftOrphanedData"}', value: 1}
          - {labels: '{alertname="ZmqraftAbandonedThreads"}', value: 1}
          - {labels: '{alertname="ZmqraftIdempotencyQuota"}', value: 1}
          - {labels: '{alertname="ZmqraftStateFilling"}', value: 2}
          - {labels: '{alertname="ZmqraftStateQuota"}', value: 1}
          - {labels: '{alertname="ZmqraftJobBacklog"}', value: 1}
          - {labels: '{alertname="ZmqraftDeadLetters"}', value: 1}
