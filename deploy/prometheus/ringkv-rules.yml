# What each alert means, and what to do: docs/operate/monitoring.md
#
# Each cluster is a job of its own, whose name begins with "ringkv". Nodes that are cut off from the
# others see a cluster that is down, so only what most nodes say pages somebody.
groups:
  - name: ringkv
    rules:
      - alert: RingkvAllNodesDown
        # If service discovery finds no node, there is no `up`. The second line finds a job that had
        # targets within a day, and the third a Prometheus that had none at all.
        expr: >-
          max by (job) (up{job=~"ringkv.*"}) == 0
          or (max by (job) (max_over_time(up{job=~"ringkv.*"}[1d])) unless on (job) up)
          or absent_over_time(up{job=~"ringkv.*"}[1d])
        for: 1m
        labels: {severity: page}
      - alert: RingkvNotServing
        expr: max by (job) (kvstore_ready) == 0
        for: 1m
        labels: {severity: page}
      - alert: RingkvKeysStopped
        expr: quantile by (job) (0.5, kvstore_cluster_slots_stopped) > 0
        for: 1m
        labels: {severity: page}
      - alert: RingkvRequestsFail
        # The answer "not ready" to a load balancer is no failure.
        expr: >-
          sum by (job) (rate(kvstore_requests_total{operation!="ready", outcome=~"unavailable|unknown|error"}[5m])) > 1
          and sum by (job) (rate(kvstore_requests_total{operation!="ready", outcome=~"unavailable|unknown|error"}[5m]))
          > 0.05 * sum by (job) (rate(kvstore_requests_total[5m]))
        for: 5m
        labels: {severity: page}
      - alert: RingkvNodeDown
        expr: up{job=~"ringkv.*"} == 0 and on (job) max by (job) (up{job=~"ringkv.*"}) == 1
        for: 5m
        labels: {severity: ticket}
      - alert: RingkvNodeNotServing
        expr: kvstore_ready == 0 and on (job) max by (job) (kvstore_ready) == 1
        for: 5m
        labels: {severity: ticket}
      - alert: RingkvCopiesMissing
        expr: sum by (job) (kvstore_slots_short) > 0
        for: 30m
        labels: {severity: ticket}
      - alert: RingkvDiskFilling
        # A large import takes much in a short time, so a trend counts when half of the room is gone.
        expr: >-
          kvstore_disk_free_bytes < 5e9
          or (predict_linear(kvstore_disk_free_bytes[6h], 86400) < 1e9
          and kvstore_disk_free_bytes < 0.5 * max_over_time(kvstore_disk_free_bytes[7d]))
        for: 15m
        labels: {severity: ticket}
      - alert: RingkvDamagedData
        expr: kvstore_damaged_copies > 0 or increase(kvstore_damage_found_total[1h]) > 0
        labels: {severity: ticket}
      - alert: RingkvSlowDisk
        expr: rate(kvstore_sync_seconds_total[5m]) / rate(kvstore_syncs_total[5m]) > 0.02
        for: 15m
        labels: {severity: ticket}
      - alert: RingkvOverloaded
        expr: rate(kvstore_refused_total{reason="overloaded"}[5m]) > 0
        for: 5m
        labels: {severity: ticket}
      - alert: RingkvBusy
        expr: kvstore_loop_stall_longest_seconds > 0.5
        for: 15m
        labels: {severity: ticket}
      - alert: RingkvBackupOld
        expr: time() - max by (job) (kvstore_backup_timestamp_seconds) > 2 * 86400
        labels: {severity: ticket}
      - alert: RingkvBackupPointOld
        expr: >-
          time() - max by (job) (kvstore_backup_point_timestamp_seconds > 0)
          > 2 * max by (job) (kvstore_backup_point_interval_seconds) + 300
        for: 1m
        labels: {severity: ticket}
      - alert: RingkvProblem
        expr: max by (job) (kvstore_problems) > 0
        for: 30m
        labels: {severity: ticket}
      - alert: RingkvClockWrong
        expr: max by (job) (kvstore_problems_by_kind{kind="clocks"}) > 0
        for: 1m
        labels: {severity: page}
      - alert: RingkvLinkCut
        expr: max by (job) (kvstore_problems_by_kind{kind="cut-links"}) > 0
        for: 5m
        labels: {severity: ticket}
      - alert: RingkvKeysBlocked
        expr: max by (job) (kvstore_problems_by_kind{kind="blocked-keys"}) > 0
        for: 1m
        labels: {severity: ticket}
      - alert: RingkvOtherCluster
        expr: max by (job) (kvstore_problems_by_kind{kind="other-cluster"}) > 0
        for: 1m
        labels: {severity: page}
      - alert: RingkvCertificateExpires
        expr: kvstore_certificate_expiry_seconds < 30 * 86400
        labels: {severity: ticket}
      - alert: RingkvAuthorityExpires
        expr: min by (job) (kvstore_authority_expiry_seconds) < 90 * 86400
        labels: {severity: ticket}
      - alert: RingkvTokenExpires
        expr: max by (job) (kvstore_tokens_expiring) > 0
        labels: {severity: ticket}
