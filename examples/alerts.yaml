# Prometheus alerting rules; list this file under rule_files. docs/monitoring.md describes the metrics.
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
          remedy: Check its logs and restart it. If its disk is lost, start it with an empty data directory.

      - alert: ZmqraftPeerUnresponsive
        expr: zmqraft_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The process at {{ $labels.instance }} is running, but its peer is stopped, stalled, or still starting.
          remedy: Check its logs and its disk, and restart it if it is stalled.

      - alert: ZmqraftFrequentElections
        expr: increase(zmqraft_leader_changes_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Peer {{ $labels.peer }} has seen {{ printf "%.0f" $value }} leader changes in 10 minutes.
          remedy: Check for slow syncs, overloaded hosts and packet loss, or raise electionTimeoutMin and electionTimeoutMax on all peers.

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

      - alert: ZmqraftDiskFilling
        expr: zmqraft_disk_free_bytes < 1e9 or predict_linear(zmqraft_disk_free_bytes[1h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of peer {{ $labels.peer }} is nearly full, or will be in four hours.
          remedy: Enable snapshots, delete old files, or use a larger disk. Below 64 MiB, the peer refuses updates.

      - alert: ZmqraftObjectsUnusable
        expr: increase(zmqraft_objects_failures_total[1h]) > 0 or zmqraft_objects_usable == 0
        labels: {severity: critical}
        annotations:
          summary: The replicated objects of peer {{ $labels.peer }} became unusable, and may have diverged.
          remedy: Check the peer's logs. If they name a command, fix that command in the application.
