# Prometheus alerting rules; list this file under rule_files. docs/metrics.md describes the metrics.
groups:
  - name: zmqraft
    rules:
      - alert: ZmqraftNoLeader
        # last_over_time keeps the alert firing for a day after all processes, and their metrics, are gone.
        expr: max by (job) (last_over_time(zmqraft_has_leader[1d])) unless on (job) zmqraft_has_leader == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.job }} has no leader and cannot accept writes.
          remedy: Restart peers until a quorum is up. If all are up, check the network between them.

      - alert: ZmqraftMemberDown
        expr: zmqraft_follower_contact_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.follower }} is not responding to the leader. The cluster may not tolerate another failure.
          remedy: Check its logs and its free disk space, and restart it if it has stopped. Only if its data is lost, resync it.

      - alert: ZmqraftPeerUnresponsive
        expr: zmqraft_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The process at {{ $labels.instance }} is running, but its peer is stopped, stalled, starting, or out of disk space.
          remedy: Check its logs and its disk, and restart it if it is stalled.

      - alert: ZmqraftFrequentElections
        expr: increase(zmqraft_failovers_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Peer {{ $labels.peer }} has seen {{ printf "%.0f" $value }} unplanned leader changes in 10 minutes.
          remedy: Run zmqraft doctor, which shows the reason. Check for crashes, slow syncs, overloaded hosts and packet loss.

      - alert: ZmqraftSlowSyncs
        expr: histogram_quantile(0.99, rate(zmqraft_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile sync latency of peer {{ $labels.peer }} is {{ $value | humanizeDuration }}.
          remedy: Move the peer to a faster or dedicated disk. A leader steps down if a sync exceeds the election timeout.

      - alert: ZmqraftFollowerBehind
        expr: zmqraft_last_index - on (instance, peer) group_right () zmqraft_follower_match_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Follower {{ $labels.follower }} has been {{ $value | humanize }} entries behind for 5 minutes.
          remedy: Check that it is up, then check its disk and network.

      - alert: ZmqraftReadReplicaBehind
        expr: zmqraft_read_replica_following == 0 or zmqraft_read_replica_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The read replica {{ $labels.peer }} has been cut off or far behind for 5 minutes.
          remedy: Run zmqraft doctor, which shows the reason.

      - alert: ZmqraftDiskFilling
        expr: >-
          zmqraft_disk_free_bytes < 1e9
          or predict_linear(zmqraft_disk_free_bytes[1h], 4 * 3600) < 0
          or predict_linear(zmqraft_log_disk_free_bytes[1h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A disk of peer {{ $labels.peer }} is nearly full, or will be in four hours.
          remedy: >-
            Use a larger disk, or run zmqraft doctor. A log shrinks only with snapshots, or with data.compact.discard for
            a plain log, and never below a number in data.compact.keepBytes. Below 64 MiB, the peer refuses updates.

      - alert: ZmqraftCompactionFailing
        expr: zmqraft_compaction_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Peer {{ $labels.peer }} cannot compact its log, which will fill its disk.
          remedy: Run zmqraft doctor, which shows the reason, and check the peer's logs.

      - alert: ZmqraftFilesDamaged
        expr: zmqraft_damaged_files > 0
        labels: {severity: critical}
        annotations:
          summary: A scrub has found damaged files on peer {{ $labels.peer }}.
          remedy: Run zmqraft doctor, and follow its advice before you restart or resync any member.

      - alert: ZmqraftReplicasDiverged
        expr: zmqraft_diverged_members > 0
        labels: {severity: critical}
        annotations:
          summary: The state machine of peer {{ $labels.peer }} has returned other results than another member's.
          remedy: Run zmqraft doctor, and follow "Replicas have diverged" in docs/log-deploys.md.

      - alert: ZmqraftReplicaFailed
        expr: increase(zmqraft_replica_failures_total[1h]) > 0 or zmqraft_replica_healthy == 0
        labels: {severity: critical}
        annotations:
          summary: The replica of peer {{ $labels.peer }} did not match the log.
          remedy: The peer repairs it with a copy from the leader. Check the peer's logs, its memory and its disk.

      - alert: ZmqraftCommandFailing
        # A series appears with the first call of its command, which increase() would miss.
        expr: >-
          increase(zmqraft_commands_total{outcome=~"bug|aborted"}[10m]) > 0
          or (zmqraft_commands_total{outcome=~"bug|aborted"} > 0 unless zmqraft_commands_total offset 10m)
        labels: {severity: warning}
        annotations:
          summary: Calls of {{ $labels.command }} have ended with the outcome "{{ $labels.outcome }}".
          remedy: Run zmqraft doctor, and check the logs of peer {{ $labels.peer }}. Then fix the command, or roll back.

      - alert: ZmqraftCommandSlow
        expr: rate(zmqraft_slow_commands_total[5m]) / sum without (outcome) (rate(zmqraft_commands_total[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Most calls of {{ $labels.command }} are slow, and delay other calls.
          remedy: Run zmqraft doctor, which names the attribute or the scan. Otherwise, look for I/O in the command.

      - alert: ZmqraftTimersFailing
        expr: max by (job) (zmqraft_timers_retrying + zmqraft_timers_waiting + zmqraft_timers_failed) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} has {{ $value }} timers whose command is missing or raises an exception.
          remedy: Run zmqraft doctor, and deploy a fix. Then run zmqraft timers list, and retry or cancel the failed ones.

      - alert: ZmqraftMigrationFailed
        expr: zmqraft_migrations_failed > 0
        labels: {severity: critical}
        annotations:
          summary: A migration has failed on peer {{ $labels.peer }}, and changed nothing.
          remedy: Run zmqraft doctor. Deploy a fix, or roll back to the previous code.

      - alert: ZmqraftDeployIncomplete
        expr: max by (job) (zmqraft_migrations_waiting + zmqraft_objects_outdated) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Some members of cluster {{ $labels.job }} have had an old version of an object for 30 minutes.
          remedy: Run zmqraft doctor, and deploy the new code on the members that it names.

      - alert: ZmqraftOrphanedData
        expr: min by (job) (zmqraft_orphans) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.job }} stores data that its code does not have, as after a rename.
          remedy: Run zmqraft doctor. If it only prints a note after a rollback, nothing is wrong. Otherwise, restore the name, or move the data.

      - alert: ZmqraftAbandonedThreads
        expr: zmqraft_abandoned_threads > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Aborted commands or queries are still running on peer {{ $labels.peer }}.
          remedy: The peer's logs show where they block. Remove that call, and restart the peer.

      - alert: ZmqraftIdempotencyQuota
        # A full quota is normal, as long as there are old keys to evict.
        expr: >
          min by (job) (
            zmqraft_idempotency_window_seconds < 2 * zmqraft_idempotency_window_min_seconds
            and zmqraft_idempotency_bytes > 0.8 * zmqraft_idempotency_limit_bytes
          )
        labels: {severity: warning}
        annotations:
          summary: Idempotency keys of {{ $value | humanizeDuration }} nearly fill their quota. New keys may soon be refused.
          remedy: Raise ObjectLimits.idempotency_size or lower idempotency_ttl_min on all members.

      - alert: ZmqraftStateFilling
        expr: count by (job) (predict_linear(zmqraft_objects_bytes[6h], 25 * 3600) > zmqraft_objects_limit_bytes)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: At its current growth, the state will fill its quota within a day.
          remedy: Find the growing table in zmqraft_table_bytes. Delete data, or raise ObjectLimits.state_size.

      - alert: ZmqraftStateQuota
        expr: max by (job) (zmqraft_objects_bytes / zmqraft_objects_limit_bytes) > 0.8
        labels: {severity: warning}
        annotations:
          summary: The state uses {{ $value | humanizePercentage }} of its quota. At 100%, it can no longer grow.
          remedy: Run zmqraft doctor, which names the largest tables. Delete data, or raise ObjectLimits.state_size.

      - alert: ZmqraftJobBacklog
        expr: min by (job, queue) (zmqraft_jobs_oldest_ready_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: A job of {{ $labels.queue }} has waited {{ $value | humanizeDuration }} for a worker.
          remedy: Run zmqraft jobs list --state running. Start more workers, or restart those that are stuck.

      - alert: ZmqraftDeadLetters
        expr: max by (job, queue) (zmqraft_jobs{state="dead"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} has {{ $value }} jobs that have failed in all their attempts.
          remedy: Run zmqraft jobs list --state dead, and retry or cancel them.
