# Alert rules for Prometheus. They expect the members in a job named mechi. `page` is a path in Mechi's manual.
groups:
  - name: mechi
    rules:
      - alert: MechiClusterDown
        # Service discovery drops the members that are not ready, and `up` with them.
        expr: (max(up{job="mechi"}) or vector(0)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus reaches no member. Start them, and read their logs. Run `mechictl doctor`."
          page: docs/operate/failed-start.md
      - alert: MechiMemberDown
        expr: up{job="mechi"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it. Run `mechictl doctor`."
          page: docs/operate/failed-start.md
      - alert: MechiMemberUnreachable
        # Also for a member that Prometheus does not know, such as a pod without a node.
        expr: max by (Remote) (etcd_network_known_peers{job="mechi"} - etcd_network_active_peers{job="mechi"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member cannot reach member {{ $labels.Remote }}. Check that it runs, its peer URL and its
            certificate. Run `mechictl doctor`."
          page: docs/operate/members.md
      - alert: MechiMemberRestarts
        expr: resets(process_cpu_seconds_total{job="mechi"}[30m]) > 3
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted more than three times in 30 minutes. Read the end of its log, and check its memory."
          page: docs/operate/restart.md
      - alert: MechiNoLeader
        expr: etcd_server_has_leader{job="mechi"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no quorum, and serves no writes. Run `mechictl doctor`."
          page: docs/operate/recovery.md
      - alert: MechiFrequentElections
        expr: increase(etcd_server_leader_changes_seen_total{job="mechi"}[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw more than four leaders in 15 minutes. Check network, disk and CPU. Run
            `mechictl doctor`."
          page: docs/operate/failover.md
      - alert: MechiAlarm
        expr: etcd_debugging_server_alarms{job="mechi"} > 0
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.server_id }} has the alarm {{ $labels.alarm_type }}, and writes are refused. Run
            `mechictl doctor`."
          page: 'docs/operate/{{ if eq $labels.alarm_type "CORRUPT" }}damage{{ else }}space{{ end }}.md'
      - alert: MechiQuotaAlmostUsed
        expr: mechi_quota_used_ratio{job="mechi"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80 % of its quota; its log names the largest prefixes.
            Compact, or raise --quota-backend-bytes. Run `mechictl doctor`."
          page: docs/operate/space.md
      - alert: MechiPrefixQuotaNearlyFull
        expr: max by (rule, mode) (mechi_prefix_quota_used_ratio{job="mechi"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A prefix is near a limit of the quota rule {{ $labels.rule }}. `mechictl quota list` names it."
          page: docs/operate/quotas.md
      - alert: MechiPrefixQuotaRefuses
        expr: sum by (rule) (rate(mechi_prefix_quota_refusals_total{job="mechi", mode="enforce"}[5m])) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The quota rule {{ $labels.rule }} refuses writes. `mechictl top` names their client."
          page: docs/operate/quotas.md
      - alert: MechiSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="mechi"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred fsyncs of {{ $labels.instance }} takes more than 100 ms. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
      - alert: MechiSlowRequests
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(etcd_server_request_duration_seconds_bucket{job="mechi", type=~"Put|Txn|DeleteRange"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred writes through {{ $labels.instance }} takes more than 500 ms. Check disk, network
            and CPU. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
      - alert: MechiSlowFollower
        expr: scalar(max(etcd_debugging_mvcc_current_revision{job="mechi"} offset 1m)) - etcd_debugging_mvcc_current_revision{job="mechi"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind the other members. Check its disk, network and
            CPU. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
      - alert: MechiSlowWatchers
        expr: etcd_debugging_mvcc_slow_watcher_total{job="mechi"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Watchers of {{ $labels.instance }} stay behind, and hold its memory. `mechictl top` names their clients."
          page: docs/operate/inspect.md
      - alert: MechiSteppedOut
        expr: mechi_stepped_out{job="mechi"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot keep up, and turns its clients away. Run `mechictl doctor`."
          page: docs/operate/failover.md
      - alert: MechiSlowWalDisk
        expr: mechi_wal_disk_slow{job="mechi"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.device }} of {{ $labels.instance }} takes more than 250 ms for writes to
            {{ $labels.dir }}. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
      - alert: MechiSlowDiskHandover
        expr: increase(mechi_slow_disk_handovers_total{job="mechi"}[1h]) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gave up leadership, because disk {{ $labels.device }} with {{ $labels.dir }}
            was slow. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
      - alert: MechiRepairedFromPeers
        expr: time() - mechi_repaired_from_peers_timestamp_seconds{job="mechi"} < 86400
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was damaged, and has repaired itself from its peers. Check the disk, then delete member/damaged."
          page: docs/operate/damage.md
      - alert: MechiDamagedFile
        # The second term is for damage that a start has counted before the first scrape.
        expr: increase(mechi_damaged_files_total{job="mechi"}[1h]) + mechi_damaged_files_total{job="mechi"} * on(instance) group_left() (time() - process_start_time_seconds{job="mechi"} < bool 3600) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a damaged file of the kind {{ $labels.kind }}. Its log names the file. Check the disk."
          page: docs/operate/damage.md
      - alert: MechiUnrepairedFile
        expr: mechi_unrepaired_files{job="mechi"} > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot repair a damaged file, and may not start again. Keep it running, and
            read its log. Run `mechictl doctor`."
          page: docs/operate/damage.md
      - alert: MechiBackupNotProven
        expr: (time() - max(mechi_backup_proven_timestamp_seconds{job="mechi"})) * max(mechi_backup_enabled{job="mechi"}) > 3600
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "The last proven backup is more than an hour old, or there is none. Read the leader's log. Run
            `mechictl doctor`."
          page: docs/operate/continuous-backups.md
      - alert: MechiBackupLags
        expr: (time() - max(mechi_backup_written_timestamp_seconds{job="mechi"})) * max(mechi_backup_enabled{job="mechi"}) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Changes have not reached the backup for five minutes. Read the leader's log. Run `mechictl doctor`."
          page: docs/operate/continuous-backups.md
      - alert: MechiBackupFails
        expr: increase(mechi_backup_failures_total{job="mechi"}[30m]) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps failing to write, prove or remove backups. Read its log."
          page: docs/operate/continuous-backups.md
      - alert: MechiBackupDamaged
        expr: increase(mechi_backup_damaged_total{job="mechi"}[1h]) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a backup damaged. Its log names the object. Check the target."
          page: docs/operate/continuous-backups.md
      - alert: MechiBackupGap
        expr: max(mechi_backup_gap_revisions{job="mechi"}) > (max(max_over_time(mechi_backup_gap_revisions{job="mechi"}[1h] offset 1h)) or vector(0))
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} revisions cannot be restored. `mechictl backup list` names them."
          page: docs/operate/continuous-backups.md
      - alert: MechiBackupForked
        expr: max(mechi_backup_forked{job="mechi"}) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The target has backups of two histories of this cluster. Look for a running copy of a member. A restore needs --backup."
          page: docs/operate/continuous-backups.md
      - alert: MechiFailedWrites
        expr: rate(etcd_server_proposals_failed_total{job="mechi"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} time out or find no leader. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
      - alert: MechiFailedRequests
        expr: sum by (instance) (rate(grpc_server_handled_total{job="mechi", grpc_type="unary", grpc_code=~"Unknown|Internal|Unavailable|DeadlineExceeded|DataLoss"}[5m])) / sum by (instance) (rate(grpc_server_handled_total{job="mechi", grpc_type="unary"}[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.instance }} time out or fail in the member. Read its
            log. Run `mechictl doctor`."
          page: docs/operate/logs.md
      - alert: MechiClientRefused
        expr: rate(mechi_refused_requests_total{job="mechi"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses requests of the class {{ $labels.class }}. Its log names the client."
          page: docs/operate/inspect.md
      - alert: MechiCertificateExpires
        expr: mechi_certificate_expiration_timestamp_seconds{job="mechi"} - time() < 1209600
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.flag }} of {{ $labels.instance }} expires within two weeks. Run
            `mechictl doctor`."
          page: docs/operate/certificates.md
      - alert: MechiCertificateExpires
        expr: mechi_certificate_expiration_timestamp_seconds{job="mechi"} - time() < 172800
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "The certificate in {{ $labels.flag }} of {{ $labels.instance }} expires within two days, or has
            expired. Run `mechictl doctor`."
          page: docs/operate/certificates.md
      - alert: MechiClientCertificateExpires
        # Two weeks ahead, or in the last fifth of a shorter life.
        expr: min (mechi_client_certificate_expiration_timestamp_seconds{job="mechi"} - time()
          - clamp_max(mechi_client_certificate_lifetime_seconds{job="mechi"} / 5, 1209600)) < 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "A client's certificate expires soon, or has expired. Run `mechictl doctor`."
          page: docs/operate/certificates.md
      - alert: MechiLogLinesDropped
        expr: rate(mechi_log_lines_dropped_total{job="mechi"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops log lines, because an output is too slow."
          page: docs/operate/logs.md
      - alert: MechiFewFileDescriptors
        expr: process_open_fds{job="mechi"} / process_max_fds{job="mechi"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80 % of its file descriptors."
          page: docs/operate/sizing.md
