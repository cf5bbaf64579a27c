# Recording and alerting rules for blockd. One copy serves any number of clusters.
#
# A critical alert needs a person now, and a warning can wait for working hours.
#
# Only the metad leader exports the metrics of the cluster. They move to another instance when the leader changes, and
# are missing during the election. The rules therefore aggregate the instance away, and take the worst value of the
# last minute. That minute counts towards `for`.
#
# After a change, run `promtool test rules tests/*.yml`.

groups:
  - name: blockd-volume-statistics
    rules:
      # Without `node`, these series continue across a live migration.
      - record: blockd:volume_iops:rate1m
        expr: sum by (cluster, volume, kind) (rate(blockd_volume_requests_total[1m]))

      - record: blockd:volume_throughput_bytes:rate1m
        expr: sum by (cluster, volume, kind) (rate(blockd_volume_bytes_total[1m]))

      # An idle volume has no latency, rather than NaN.
      - record: blockd:volume_latency_seconds:mean1m
        expr: |
          sum by (cluster, volume, kind) (rate(blockd_volume_request_duration_seconds_sum[1m]))
          / (sum by (cluster, volume, kind) (rate(blockd_volume_request_duration_seconds_count[1m])) > 0)

      - record: blockd:volume_latency_seconds:p99_5m
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, volume, kind, le) (rate(blockd_volume_request_duration_seconds_bucket[5m]))) >= 0

  - name: blockd-cluster
    rules:
      # `up` exists even for a target that is down, so this also fires when all metads are.
      - alert: BlockdQuorumLost
        expr: group by (cluster) (up{daemon="metad"}) unless on (cluster) blockd_cluster_health
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no leader
          description: No metadata server that Prometheus can scrape is the leader. Commands fail, and the next failure of a host or drive can stop I/O.
          runbook_url: docs/guides/runbook.md#blockdquorumlost

      - alert: BlockdMetricsMissing
        expr: |
          (
            group by (cluster) (last_over_time(up{daemon=~"blockd|metad"}[1d]))
            unless on (cluster) up{daemon="metad"}
          )
          or on () absent(up{daemon=~"blockd|metad"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no targets for {{ with $labels.cluster }}cluster {{ . }}{{ else }}blockd{{ end }}
          description: Service discovery returns nothing, so no other alert can fire. All metadata servers may be down, or the token or CA may be wrong.
          runbook_url: docs/guides/runbook.md#blockdmetricsmissing

      # The excluded codes have alerts of their own.
      - alert: BlockdHealthError
        expr: |
          max by (cluster, code) (max_over_time(blockd_cluster_health_checks{severity="error",
            code!~"VOLUME_(UNAVAILABLE|BELOW_MIN|FROZEN|STALLED)|DRIVE_(NEARLY_FULL|FULL|ROLLED_BACK)"}[1m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} reports the error {{ $labels.code }}
          description: Run `blockctl status` and `blockctl explain {{ $labels.code }}`.
          runbook_url: docs/guides/runbook.md#blockdhealtherror

      # The excluded codes have alerts of their own, or are consequences of a node that is down.
      - alert: BlockdHealthWarning
        expr: |
          max by (cluster, code) (max_over_time(blockd_cluster_health_checks{severity="warn",
            code!~"HOST_(DOWN|MAINTENANCE)|METADATA_SERVER_DOWN|VOLUME_(DEGRADED|SINGLE_COPY)",
            code!~"BACKUP_(DAMAGED|FAILED|OVERDUE|TASKS_STALLED)|RESTORE_TEST_(FAILED|OVERDUE)|STANDBY_LAGGING|TIER_FULL",
            code!~"CLUSTER_(FILLING_UP|NO_REBUILD_SPACE)|JOB_STALLED",
            code!~"DRIVE_(DOWN|FAILING|WEARING_OUT|MEDIA_ERRORS)|CLOCK_SKEW|POLICY_LATE|CERTIFICATE_EXPIRING"}[1m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} reports the warning {{ $labels.code }}
          description: Run `blockctl status` and `blockctl explain {{ $labels.code }}`.
          runbook_url: docs/guides/runbook.md#blockdhealthwarning

      - alert: BlockdJobStalled
        expr: max by (cluster) (max_over_time(blockd_cluster_jobs_stalled[1m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A job in cluster {{ $labels.cluster }} cannot proceed
          description: A job has been blocked for an hour. `blockctl job list` gives the reason.
          runbook_url: docs/guides/runbook.md#blockdjobstalled

  - name: blockd-volumes
    rules:
      - alert: BlockdDataUnavailable
        expr: |
          max by (cluster, code) (
            max_over_time(blockd_cluster_health_checks{code=~"VOLUME_(UNAVAILABLE|BELOW_MIN|FROZEN)"}[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Volumes of cluster {{ $labels.cluster }} cannot be read or written
          description: The cluster reports {{ $labels.code }}. Start the hosts that are down.
          runbook_url: docs/guides/runbook.md#blockddataunavailable

      - alert: BlockdVolumeStalled
        expr: max by (cluster, volume, node) (blockd_volume_oldest_request_age_seconds) > 30
        labels: {severity: critical}
        annotations:
          summary: I/O on volume {{ $labels.volume }} is stalled
          description: A guest on host {{ $labels.node }} has been waiting for a request for {{ $value | humanizeDuration }}.
          runbook_url: docs/guides/runbook.md#blockdvolumestalled

      - alert: BlockdVolumeErrors
        expr: sum by (cluster, volume) (increase(blockd_volume_errors_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: Requests to volume {{ $labels.volume }} have failed
          description: A guest has received I/O errors in the last 10 minutes, and may have made its file system read-only.
          runbook_url: docs/guides/runbook.md#blockdvolumeerrors

      # Below one request per second, a few slow requests would dominate the mean.
      - alert: BlockdVolumeLatencyHigh
        expr: |
          sum by (cluster, volume, kind) (rate(blockd_volume_request_duration_seconds_sum[2m]))
          / (sum by (cluster, volume, kind) (rate(blockd_volume_request_duration_seconds_count[2m])) >= 1) > 0.02
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Volume {{ $labels.volume }} is slow
          description: Its mean {{ $labels.kind }} latency is {{ $value | humanizeDuration }}, and has been above 20 ms for 10 minutes.
          runbook_url: docs/guides/runbook.md#blockdvolumelatencyhigh

      - alert: BlockdVolumesDegraded
        expr: |
          max by (cluster) (max_over_time(blockd_cluster_volumes_degraded[1m])) > 0
          unless on (cluster) (max_over_time(blockd_node_maintenance[1m]) == 1 and min_over_time(blockd_node_up[1m]) == 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Volumes of cluster {{ $labels.cluster }} have reduced redundancy
          description: Volumes have been degraded for 30 minutes. Their number is now {{ $value }}.
          runbook_url: docs/guides/runbook.md#blockdvolumesdegraded

      - alert: BlockdSnapshotFailed
        expr: time() - (max by (cluster) (max_over_time(blockd_cluster_snapshot_failure_timestamp_seconds[1m])) > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: A snapshot in cluster {{ $labels.cluster }} has failed
          description: A snapshot was aborted {{ $value | humanizeDuration }} ago. `blockctl events` names it.
          runbook_url: docs/guides/runbook.md#blockdsnapshotfailed

      - alert: BlockdPolicyLate
        expr: count by (cluster, policy) (max by (cluster, policy, volume) (max_over_time(blockd_policy_late[1m])) == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Snapshots of plan {{ $labels.policy }} are overdue
          description: The number of affected volumes is {{ $value }}. `blockctl plan list {{ $labels.policy }}` gives the reason.
          runbook_url: docs/guides/runbook.md#blockdpolicylate

  - name: blockd-backups
    rules:
      - alert: BlockdBackupFailed
        expr: |
          count by (cluster, repository) (
            max by (cluster, repository, volume) (max_over_time(blockd_backup_failed[1m])) == 1
            or max by (cluster, repository) (max_over_time(blockd_repository_metadata_failed[1m])) == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Backups to repository {{ $labels.repository }} have failed
          description: The number of failed backups is {{ $value }}. `blockctl status` gives a reason.
          runbook_url: docs/guides/runbook.md#blockdbackupfailed

      - alert: BlockdBackupOverdue
        expr: max by (cluster, policy) (max_over_time(blockd_backup_overdue[1m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Backups of plan {{ $labels.policy }} are overdue
          description: The number of affected volumes is {{ $value }}. A restore would lose more data than planned.
          runbook_url: docs/guides/runbook.md#blockdbackupoverdue

      - alert: BlockdBackupDamaged
        expr: max by (cluster, repository) (max_over_time(blockd_repository_damaged_backups[1m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Repository {{ $labels.repository }} has damaged backups
          description: The number of backups that cannot be restored completely is {{ $value }}.
          runbook_url: docs/guides/runbook.md#blockdbackupdamaged

      - alert: BlockdBackupTasksStalled
        expr: max by (cluster) (max_over_time(blockd_cluster_health_checks{code="BACKUP_TASKS_STALLED"}[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No backup daemon of cluster {{ $labels.cluster }} is working
          description: Jobs are waiting, but no host runs them. Check `systemctl status blockd-backup`.
          runbook_url: docs/guides/runbook.md#blockdbackuptasksstalled

      - alert: BlockdDrillFailed
        expr: max by (cluster, repository, volume) (max_over_time(blockd_drill_failed[1m])) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The restore test of volume {{ $labels.volume }} has failed
          description: Its newest backup in {{ $labels.repository }} may be unusable. `blockctl status` gives the reason.
          runbook_url: docs/guides/runbook.md#blockddrillfailed

      - alert: BlockdDrillOverdue
        expr: max by (cluster, policy) (max_over_time(blockd_drill_overdue[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Restore tests of plan {{ $labels.policy }} are overdue
          description: The number of volumes whose backups were not tested in time is {{ $value }}.
          runbook_url: docs/guides/runbook.md#blockddrilloverdue

      - alert: BlockdStandbyLagging
        expr: |
          count by (cluster, repository) (max by (cluster, repository, volume) (
            last_over_time(blockd_standby_lag_seconds[1m]) > last_over_time(blockd_standby_max_lag_seconds[1m])))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Standbys from repository {{ $labels.repository }} are behind
          description: The number of standbys whose data is too old is {{ $value }}. See `blockctl standby list`.
          runbook_url: docs/guides/runbook.md#blockdstandbylagging

      - alert: BlockdTierFull
        expr: |
          max by (cluster, tier) (last_over_time(blockd_tier_used_bytes[1m]) / last_over_time(blockd_tier_max_bytes[1m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.tier }} tier exceeds its maximum size
          description: It is at {{ $value | humanizePercentage }} of the maximum, and no volume is moved into it.
          runbook_url: docs/guides/runbook.md#blockdtierfull

  - name: blockd-capacity
    rules:
      - alert: BlockdCapacityHigh
        expr: |
          max by (cluster) (last_over_time(blockd_cluster_stored_bytes[1m])
            / (last_over_time(blockd_cluster_usable_bytes[1m]) > 0)) > 0.8
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} is more than 80 % full
          description: Data occupies {{ $value | humanizePercentage }} of the usable capacity. Plan to free space or add drives.
          runbook_url: docs/guides/runbook.md#blockdcapacityhigh

      # A node that is down takes its free space with it, so `for` is longer than a reboot.
      - alert: BlockdCapacityCritical
        expr: |
          max by (cluster) (last_over_time(blockd_cluster_stored_bytes[1m])
            / (last_over_time(blockd_cluster_usable_bytes[1m]) > 0)) > 0.9
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} is more than 90 % full
          description: Data occupies {{ $value | humanizePercentage }} of the usable capacity. Free space or add drives now.
          runbook_url: docs/guides/runbook.md#blockdcapacitycritical

      - alert: BlockdDriveNearlyFull
        expr: |
          max by (cluster) (max_over_time(blockd_cluster_health_checks{code=~"DRIVE_(NEARLY_FULL|FULL)"}[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: A drive of cluster {{ $labels.cluster }} is full or nearly full
          description: Writes that need new space fail on a full drive, even if other drives have room.
          runbook_url: docs/guides/runbook.md#blockddrivenearlyfull

      - alert: BlockdFullSoon
        expr: min by (cluster) (min_over_time(blockd_cluster_full_in_seconds[1m])) / 86400 < 14
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} will be full within two weeks
          description: At the recent rate of growth, the free space lasts for {{ $value | printf "%.1f" }} days.
          runbook_url: docs/guides/runbook.md#blockdfullsoon

      - alert: BlockdCannotRebuild
        expr: -min by (cluster) (min_over_time(blockd_cluster_free_after_node_loss_bytes[1m])) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no room to rebuild a lost host
          description: After the loss of a host, {{ $value | humanize1024 }}B of data would stay degraded.
          runbook_url: docs/guides/runbook.md#blockdcannotrebuild

  - name: blockd-nodes
    rules:
      # After 10 minutes, the default of `down_out`, the cluster also stops expecting the node back.
      - alert: BlockdNodeDown
        expr: |
          min by (cluster, node) (min_over_time(blockd_node_up[1m])) == 0
          unless on (cluster, node) max_over_time(blockd_node_maintenance[1m]) == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Host {{ $labels.node }} is down
          description: The host has been down for about 10 minutes, and is not in maintenance.
          runbook_url: docs/guides/runbook.md#blockdnodedown

      # If the whole host is down, BlockdNodeDown reports it.
      - alert: BlockdMetadDown
        expr: |
          min by (cluster, node) (min_over_time(blockd_metad_up[1m])) == 0
          unless on (cluster, node) min_over_time(blockd_node_up[1m]) == 0
          unless on (cluster, node) max_over_time(blockd_node_maintenance[1m]) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The metadata server on {{ $labels.node }} is down
          description: It has not contacted the leader for about 10 minutes. The loss of another metadata server may cost the quorum.
          runbook_url: docs/guides/runbook.md#blockdmetaddown

      - alert: BlockdScrapeFailing
        expr: |
          group by (cluster, daemon, node) (
            (up{daemon="blockd"} == 0 unless on (cluster, node) min_over_time(blockd_node_up[1m]) == 0)
            or
            (
              label_replace(up{daemon="metad"} == 0, "node", "$1", "host", "(.+)")
              unless on (cluster, node) min_over_time(blockd_metad_up[1m]) == 0
            )
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.daemon }} on {{ $labels.node }}
          description: The cluster does not report this daemon as down. Alerts that need its metrics cannot fire.
          runbook_url: docs/guides/runbook.md#blockdscrapefailing

      - alert: BlockdLinkDown
        expr: |
          min by (cluster, node, peer) (blockd_link_up) == 0
          unless on (cluster, node) min_over_time(blockd_node_up[1m]) == 0
          unless on (cluster, peer) label_replace(min_over_time(blockd_node_up[1m]) == 0, "peer", "$1", "node", "(.+)")
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.node }} cannot reach host {{ $labels.peer }}
          description: The cluster reports neither host as down, so the network between them is probably at fault.
          runbook_url: docs/guides/runbook.md#blockdlinkdown

      - alert: BlockdMaintenanceLong
        expr: max by (cluster, node) (max_over_time(blockd_node_maintenance[1m])) == 1
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: Host {{ $labels.node }} has been in maintenance for 12 hours
          description: While the host is in maintenance, its failure causes neither a rebuild nor an alert.
          runbook_url: docs/guides/runbook.md#blockdmaintenancelong

      # The offsets are relative to the leader, so the node that seems wrong depends on which metad leads.
      - alert: BlockdClockSkew
        expr: max by (cluster) (abs(last_over_time(blockd_node_clock_offset_seconds[1m]))) > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The clocks of cluster {{ $labels.cluster }} disagree
          description: A host's clock differs from the cluster leader's by {{ $value | humanizeDuration }}.
          runbook_url: docs/guides/runbook.md#blockdclockskew

  - name: blockd-drives
    rules:
      - alert: BlockdDriveDown
        expr: |
          min by (cluster, node, drive) (min_over_time(blockd_drive_up[1m])) == 0
          unless on (cluster, node) min_over_time(blockd_node_up[1m]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Drive {{ $labels.drive }} on host {{ $labels.node }} is down
          description: The host is running, but the drive has failed or is missing.
          runbook_url: docs/guides/runbook.md#blockddrivedown

      # The windows of this rule and the next keep the alert firing while the node reboots.
      - alert: BlockdDriveFailing
        expr: min by (cluster, node, drive) (min_over_time(blockd_drive_smart_passed[30m])) == 0
        labels: {severity: warning}
        annotations:
          summary: Drive {{ $labels.drive }} on host {{ $labels.node }} predicts its own failure
          description: The device fails its SMART self-assessment. Replace it.
          runbook_url: docs/guides/runbook.md#blockddrivefailing

      - alert: BlockdDriveWearingOut
        expr: max by (cluster, node, drive) (max_over_time(blockd_drive_wear_ratio[30m])) >= 0.9
        labels: {severity: warning}
        annotations:
          summary: Drive {{ $labels.drive }} on host {{ $labels.node }} is wearing out
          description: The device has used {{ $value | humanizePercentage }} of its rated endurance.
          runbook_url: docs/guides/runbook.md#blockddrivewearingout

      - alert: BlockdDriveErrors
        expr: |
          group by (cluster, node, drive) (
            increase(blockd_drive_media_errors_total[1d]) > 0 or increase(blockd_drive_bad_blocks_found_total[1d]) > 0)
        labels: {severity: warning}
        annotations:
          summary: Drive {{ $labels.drive }} on host {{ $labels.node }} is collecting errors
          description: The drive has had new media errors or bad blocks in the last 24 hours.
          runbook_url: docs/guides/runbook.md#blockddriveerrors

      - alert: BlockdDriveLatencyHigh
        expr: |
          sum by (cluster, node, drive) (rate(blockd_drive_operation_duration_seconds_sum[2m]))
          / (sum by (cluster, node, drive) (rate(blockd_drive_operation_duration_seconds_count[2m])) >= 1) > 0.02
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Drive {{ $labels.drive }} on host {{ $labels.node }} is slow
          description: Its mean latency is {{ $value | humanizeDuration }}, and has been above 20 ms for 15 minutes.
          runbook_url: docs/guides/runbook.md#blockddrivelatencyhigh

  - name: blockd-expiry
    rules:
      - alert: BlockdCertificateExpiring
        expr: |
          min by (cluster, daemon, node) (
            label_replace(last_over_time(blockd_certificate_expiry_timestamp_seconds[30m]), "node", "$1", "host", "(.+)")
            - time()) / 86400 < 30
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.daemon }} on {{ $labels.node }} is not being renewed
          description: It expires in {{ $value | printf "%.0f" }} days, and the daemon then loses contact with the cluster.
          runbook_url: docs/guides/runbook.md#blockdcertificateexpiring

      # Credentials that were issued for less than a day are meant to expire, so this rule and the next ignore them.
      - alert: BlockdUserCertificateExpiring
        expr: |
          (max by (cluster, user) (max_over_time(blockd_user_certificate_expiry_timestamp_seconds[30m])) - time())
          / 86400 > 0 < 30
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: The certificate of user {{ $labels.user }} expires soon
          description: It expires in {{ $value | printf "%.0f" }} days, and does not renew itself.
          runbook_url: docs/guides/runbook.md#blockdusercertificateexpiring

      - alert: BlockdTokenExpiring
        expr: |
          (max by (cluster, token) (max_over_time(blockd_api_token_expiry_timestamp_seconds[30m])) - time())
          / 86400 > 0 < 14
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: The API token {{ $labels.token }} expires soon
          description: It expires in {{ $value | printf "%.0f" }} days, and does not renew itself.
          runbook_url: docs/guides/runbook.md#blockdtokenexpiring
