# Alert rules for Prometheus. They expect the members in a job named mechi. `page` is a path in Mechi's manual.
# `findings` are the names under which `mechictl doctor` reports the same trouble.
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
          findings: no-member
      - alert: MechiMemberDown
        expr: up{job="mechi"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it. Run `mechictl doctor`."
          page: docs/operate/failed-start.md
          findings: member-down
      - alert: MechiMemberUnreachable
        # Also for a member that Prometheus does not know, such as a pod without a node.
        expr: max by (Remote) (etcd_network_known_peers{job="mechi"} - etcd_network_active_peers{job="mechi"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member cannot reach member {{ $labels.Remote }}. Check that it runs, its peer URL and its
            certificate. Run `mechictl doctor`."
          page: docs/operate/members.md
          findings: member-cut-off member-unstarted
      - alert: MechiMemberRestarts
        expr: resets(process_cpu_seconds_total{job="mechi"}[30m]) > 3
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted more than three times in 30 minutes. Read the end of its log, and check its memory."
          page: docs/operate/restart.md
          findings: restarts
      - alert: MechiNoLeader
        expr: etcd_server_has_leader{job="mechi"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no quorum, and serves no writes. Run `mechictl doctor`."
          page: docs/operate/recovery.md
          findings: no-quorum member-starting takeover
      - alert: MechiFrequentElections
        expr: increase(etcd_server_leader_changes_seen_total{job="mechi"}[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw more than four leaders in 15 minutes. Check network, disk and CPU. Run
            `mechictl doctor`."
          page: docs/operate/failover.md
          findings: elections
      - alert: MechiAlarm
        expr: etcd_debugging_server_alarms{job="mechi"} > 0
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.server_id }} has the alarm {{ $labels.alarm_type }}, and writes are refused. Run
            `mechictl doctor`."
          page: 'docs/operate/{{ if eq $labels.alarm_type "CORRUPT" }}damage{{ else }}space{{ end }}.md'
          findings: nospace disk-full corrupt
      - alert: MechiQuotaAlmostUsed
        expr: mechi_quota_used_ratio{job="mechi"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80 % of its quota; its log names the largest prefixes.
            Compact, or raise --quota-backend-bytes. Run `mechictl doctor`."
          page: docs/operate/space.md
          findings: quota
      - alert: MechiPrefixQuotaNearlyFull
        expr: max by (rule, mode, folder) (mechi_prefix_quota_used_ratio{job="mechi"}) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.folder }} is near a limit of the quota rule {{ $labels.rule }}. Run `mechictl quota list`."
          page: docs/operate/quotas.md
          findings: prefix-quota
      - alert: MechiPrefixQuotaRefuses
        expr: sum by (rule) (rate(mechi_prefix_quota_refusals_total{job="mechi", mode="enforce"}[5m])) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The quota rule {{ $labels.rule }} refuses writes. `mechictl top` names their client."
          page: docs/operate/quotas.md
          findings: prefix-quota
      - alert: MechiSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="mechi"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred fsyncs of {{ $labels.instance }} takes more than 100 ms. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
          findings: slow-disk
      - alert: MechiSlowRequests
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(etcd_server_request_duration_seconds_bucket{job="mechi", type=~"Put|Txn|DeleteRange"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred writes through {{ $labels.instance }} takes more than 500 ms. Check disk, network
            and CPU. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
          findings: slow-requests
      - alert: MechiSlowFollower
        expr: scalar(max(etcd_debugging_mvcc_current_revision{job="mechi"} offset 1m)) - etcd_debugging_mvcc_current_revision{job="mechi"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind the other members. Check its disk, network and
            CPU. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
          findings: stalled
      - alert: MechiSlowWatchers
        expr: etcd_debugging_mvcc_slow_watcher_total{job="mechi"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Watchers of {{ $labels.instance }} stay behind, and hold its memory. `mechictl top` names their clients."
          page: docs/operate/inspect.md
          findings: slow-watchers
      - alert: MechiSteppedOut
        expr: mechi_stepped_out{job="mechi"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot keep up, and turns its clients away. Run `mechictl doctor`."
          page: docs/operate/failover.md
          findings: stalled
      - alert: MechiSlowWalDisk
        expr: mechi_wal_disk_slow{job="mechi"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.device }} of {{ $labels.instance }} takes more than 250 ms for writes to
            {{ $labels.dir }}. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
          findings: slow-disk
      - alert: MechiSlowDiskHandover
        expr: increase(mechi_slow_disk_handovers_total{job="mechi"}[1h]) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} gave up leadership, because disk {{ $labels.device }} with {{ $labels.dir }}
            was slow. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
          findings: slow-disk
      - alert: MechiRepairedFromPeers
        expr: time() - mechi_repaired_from_peers_timestamp_seconds{job="mechi"} < 86400
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was damaged, and has repaired itself from its peers. Check the disk, then delete member/damaged."
          page: docs/operate/damage.md
          findings: damaged-file
      - alert: MechiDamagedFile
        # The second term is for damage that a start has counted before the first scrape.
        expr: increase(mechi_damaged_files_total{job="mechi"}[1h]) + mechi_damaged_files_total{job="mechi"} * on(instance) group_left() (time() - process_start_time_seconds{job="mechi"} < bool 3600) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a damaged file of the kind {{ $labels.kind }}. Its log names the file. Check the disk."
          page: docs/operate/damage.md
          findings: damaged-file
      - alert: MechiUnrepairedFile
        expr: mechi_unrepaired_files{job="mechi"} > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot repair a damaged file, and may not start again. Keep it running, and
            read its log. Run `mechictl doctor`."
          page: docs/operate/damage.md
          findings: unrepaired-file
      - alert: MechiBackupNotProven
        expr: (time() - max(mechi_backup_proven_timestamp_seconds{job="mechi"})) * max(mechi_backup_enabled{job="mechi"}) > 3600
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "The last proven backup is more than an hour old, or there is none. Read the leader's log. Run
            `mechictl doctor`."
          page: docs/operate/continuous-backups.md
          findings: backups
      - alert: MechiBackupLags
        expr: (time() - max(mechi_backup_written_timestamp_seconds{job="mechi"})) * max(mechi_backup_enabled{job="mechi"}) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Changes have not reached the backup for five minutes. Read the leader's log. Run `mechictl doctor`."
          page: docs/operate/continuous-backups.md
          findings: backups
      - alert: MechiBackupFails
        expr: increase(mechi_backup_failures_total{job="mechi"}[30m]) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps failing to write, prove or remove backups. Read its log."
          page: docs/operate/continuous-backups.md
          findings: backups
      - alert: MechiBackupDamaged
        expr: increase(mechi_backup_damaged_total{job="mechi"}[1h]) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found a backup damaged. Its log names the object. Check the target."
          page: docs/operate/continuous-backups.md
          findings: backups
      - alert: MechiBackupGap
        expr: max(mechi_backup_gap_revisions{job="mechi"}) > (max(max_over_time(mechi_backup_gap_revisions{job="mechi"}[1h] offset 1h)) or vector(0))
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} revisions cannot be restored. `mechictl backup list` names them."
          page: docs/operate/continuous-backups.md
          findings: backups
      - alert: MechiBackupForked
        expr: max(mechi_backup_forked{job="mechi"}) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The target has backups of two histories of this cluster. Look for a running copy of a member. A restore needs --backup."
          page: docs/operate/continuous-backups.md
          findings: backups
      - alert: MechiFailedWrites
        expr: rate(etcd_server_proposals_failed_total{job="mechi"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes through {{ $labels.instance }} time out or find no leader. Run `mechictl doctor`."
          page: docs/operate/slow-disk.md
          findings: slow-requests
      - alert: MechiFailedRequests
        expr: sum by (instance) (rate(grpc_server_handled_total{job="mechi", grpc_type="unary", grpc_code=~"Unknown|Internal|Unavailable|DeadlineExceeded|DataLoss"}[5m])) / sum by (instance) (rate(grpc_server_handled_total{job="mechi", grpc_type="unary"}[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.instance }} time out or fail in the member. Read its
            log. Run `mechictl doctor`."
          page: docs/operate/logs.md
          findings: slow-requests
      - alert: MechiClientRefused
        expr: rate(mechi_refused_requests_total{job="mechi"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses requests of the class {{ $labels.class }}. Its log names the client."
          page: docs/operate/inspect.md
          findings: overload
      - alert: MechiCertificateExpires
        expr: mechi_certificate_expiration_timestamp_seconds{job="mechi"} - time() < 1209600
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.flag }} of {{ $labels.instance }} expires within two weeks. Run
            `mechictl doctor`."
          page: docs/operate/certificates.md
          findings: member-certificate
      - alert: MechiCertificateExpires
        expr: mechi_certificate_expiration_timestamp_seconds{job="mechi"} - time() < 172800
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: "The certificate in {{ $labels.flag }} of {{ $labels.instance }} expires within two days, or has
            expired. Run `mechictl doctor`."
          page: docs/operate/certificates.md
          findings: member-certificate
      - alert: MechiClientCertificateExpires
        # Two weeks ahead, or in the last fifth of a shorter life.
        expr: min (mechi_client_certificate_expiration_timestamp_seconds{job="mechi"} - time()
          - clamp_max(mechi_client_certificate_lifetime_seconds{job="mechi"} / 5, 1209600)) < 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "A client's certificate expires soon, or has expired. Run `mechictl doctor`."
          page: docs/operate/certificates.md
          findings: client-certificate
      - alert: MechiLogLinesDropped
        expr: rate(mechi_log_lines_dropped_total{job="mechi"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} drops log lines, because an output is too slow."
          page: docs/operate/logs.md
          findings: lost-log
      - alert: MechiFewFileDescriptors
        expr: process_open_fds{job="mechi"} / process_max_fds{job="mechi"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80 % of its file descriptors."
          page: docs/operate/sizing.md
          findings: file-descriptors
      - alert: MechiClientsFail
        # An expired token and a compacted revision are normal now and then.
        expr: rate(mechi_troubles_total{job="mechi", kind=~"denied|refused|too-large|future-revision|lost-lease"}[5m]) > 0
          or rate(mechi_troubles_total{job="mechi", kind=~"token|compacted"}[5m]) > 0.1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Clients of {{ $labels.instance }} keep failing ({{ $labels.kind }}). `mechictl doctor` names them."
          page: docs/operate/doctor.md
          findings: denied-client refused-client large-requests missing-revision lost-lease
      - alert: MechiTwoVoters
        expr: count(etcd_server_is_learner{job="mechi"} == 0) == 2
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Only two voters run, so the cluster cannot lose one. Run `mechictl doctor`."
          page: docs/operate/members.md
          findings: two-voters
      - alert: MechiNotCompacted
        expr: (etcd_debugging_mvcc_current_revision{job="mechi"} - etcd_debugging_mvcc_compact_revision - etcd_debugging_mvcc_keys_total > 10000)
          and changes(etcd_debugging_mvcc_compact_revision[1h]) == 0 and mechi_auto_compaction_enabled == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Nothing compacts the history of {{ $labels.instance }}. Run `mechictl doctor`."
          page: docs/operate/space.md
          findings: compaction
      - alert: MechiMemoryAlmostUsed
        expr: mechi_memory_used_ratio{job="mechi"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The container or machine of {{ $labels.instance }} has used more than 80 % of its memory."
          page: docs/operate/sizing.md
          findings: memory
      - alert: MechiWrongClock
        expr: abs(mechi_clock_seconds{job="mechi"} - timestamp(mechi_clock_seconds{job="mechi"})) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from Prometheus' by more than a second."
          page: docs/operate/doctor.md
          findings: clock
      - alert: MechiMixedVersions
        expr: count(count by (version, commit) (mechi_build_info{job="mechi"})) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The members have run different versions for an hour. Finish the upgrade."
          page: docs/operate/upgrade.md
          findings: versions
