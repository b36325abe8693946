# Alerts for Prometheus: name this file under rule_files. docs/monitoring.md describes the metrics.
groups:
  - name: zmqraft
    rules:
      - alert: ZmqraftNoLeader
        # If all processes have ended, they have no metrics any more, but had some in the last day.
        expr: max by (job) (last_over_time(zmqraft_has_leader[1d])) unless on (job) zmqraft_has_leader == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: No peer of {{ $labels.job }} runs and knows a leader, so nothing can be changed.
          remedy: Start the missing peers, until a majority is up. If all are up, check the network between them.

      - alert: ZmqraftMemberDown
        expr: zmqraft_follower_contact_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.follower }} does not answer the leader. The cluster may not survive another loss.
          remedy: Start it again. The last lines of its log say why it stopped. If its disk is lost, start it with an empty one.

      - alert: ZmqraftPeerHangs
        expr: zmqraft_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The process at {{ $labels.instance }} runs, but its peer has stopped, hangs, or is still starting.
          remedy: Its log says what it does. Check its disk, and restart it if it hangs.

      - alert: ZmqraftFrequentElections
        expr: increase(zmqraft_leader_changes_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Peer {{ $labels.peer }} has seen {{ printf "%.0f" $value }} new leaders in 10 minutes.
          remedy: Look for slow syncs, busy machines and lost packets, or raise electionTimeoutMin and electionTimeoutMax on all peers.

      - alert: ZmqraftSlowSyncs
        expr: histogram_quantile(0.99, rate(zmqraft_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: One in a hundred syncs of peer {{ $labels.peer }} takes more than {{ $value | humanizeDuration }}.
          remedy: Give the peer a faster disk, or one of its own. A leader whose sync takes an election timeout steps down.

      - alert: ZmqraftFollowerBehind
        expr: zmqraft_last_index - on (instance, peer) group_right () zmqraft_follower_match_index > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Follower {{ $labels.follower }} has been {{ $value | humanize }} entries behind for 5 minutes.
          remedy: Check whether it is up, and then its disk and its network.

      - alert: ZmqraftDiskFilling
        expr: zmqraft_disk_free_bytes < 1e9 or predict_linear(zmqraft_disk_free_bytes[1h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The disk of peer {{ $labels.peer }} is nearly full, or will be in four hours.
          remedy: Take snapshots, delete old files, or use a larger disk. With less than 64 MiB, the peer takes no updates.

      - alert: ZmqraftObjectsUnusable
        expr: increase(zmqraft_objects_failures_total[1h]) > 0 or zmqraft_objects_usable == 0
        labels: {severity: critical}
        annotations:
          summary: The objects of peer {{ $labels.peer }} could not be used. They may differ from those of the others.
          remedy: The log of the peer says why. If it names a command, correct that command in the program.
