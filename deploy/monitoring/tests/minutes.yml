# Alerts that fire within an hour. Each test also has series that must not cause the alert.
rule_files: [../rules.yml]
evaluation_interval: 1m

tests:
  - name: all metadata servers of one of two clusters go down
    interval: 1m
    input_series:
      - {series: 'up{cluster="a", daemon="metad", host="n1"}', values: 1 1 0x4 1}
      - {series: 'up{cluster="a", daemon="metad", host="n2"}', values: 1 1 0x4 1}
      - {series: 'blockd_cluster_health{cluster="a", host="n1"}', values: 0 0 stale _x4 0}
      - {series: 'up{cluster="b", daemon="metad", host="n1"}', values: 1x7}
      - {series: 'blockd_cluster_health{cluster="b", host="n1"}', values: 0x7}
    alert_rule_test:
      - {alertname: BlockdQuorumLost, eval_time: 3m, exp_alerts: []}
      - alertname: BlockdQuorumLost
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations:
              summary: Cluster a has no leader
              description: No metadata server that Prometheus can scrape is the leader. Commands fail, and the next failure of a host or drive can stop I/O.
              runbook_url: docs/guides/runbook.md#blockdquorumlost
      - {alertname: BlockdQuorumLost, eval_time: 7m, exp_alerts: []}

  - name: a metadata server runs, but has no quorum
    interval: 1m
    input_series:
      - {series: 'up{cluster="a", daemon="metad", host="n1"}', values: 1x4}
      - {series: 'blockd_cluster_health{cluster="a", host="n1"}', values: 0 stale}
    alert_rule_test:
      - {alertname: BlockdQuorumLost, eval_time: 2m, exp_alerts: []}
      - alertname: BlockdQuorumLost
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations:
              summary: Cluster a has no leader
              description: No metadata server that Prometheus can scrape is the leader. Commands fail, and the next failure of a host or drive can stop I/O.
              runbook_url: docs/guides/runbook.md#blockdquorumlost

  - name: the targets of one of two clusters disappear
    interval: 1m
    input_series:
      - {series: 'up{cluster="a", daemon="metad"}', values: 1 1 stale}
      - {series: 'up{cluster="b", daemon="metad"}', values: 1x8}
    alert_rule_test:
      - {alertname: BlockdMetricsMissing, eval_time: 6m, exp_alerts: []}
      - alertname: BlockdMetricsMissing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations:
              summary: Prometheus has no targets for cluster a
              description: Service discovery returns nothing, so no other alert can fire. All metadata servers may be down, or the token or CA may be wrong.
              runbook_url: docs/guides/runbook.md#blockdmetricsmissing

  - name: the targets of the only cluster disappear
    interval: 1m
    input_series:
      - {series: 'up{cluster="a", daemon="metad"}', values: 1 1 stale}
    alert_rule_test:
      - {alertname: BlockdMetricsMissing, eval_time: 6m, exp_alerts: []}
      - alertname: BlockdMetricsMissing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations:
              summary: Prometheus has no targets for cluster a
              description: Service discovery returns nothing, so no other alert can fire. All metadata servers may be down, or the token or CA may be wrong.
              runbook_url: docs/guides/runbook.md#blockdmetricsmissing

  - name: discovery has never worked
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: 1x5}
    alert_rule_test:
      - {alertname: BlockdMetricsMissing, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdMetricsMissing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus has no targets for blockd
              description: Service discovery returns nothing, so no other alert can fire. All metadata servers may be down, or the token or CA may be wrong.
              runbook_url: docs/guides/runbook.md#blockdmetricsmissing

  - name: an error that has no alert of its own
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_health_checks{cluster="a", code="COPY_DIFFERS", severity="error"}', values: 1x5}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="DRIVE_FULL", severity="error"}', values: 1x5}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="METADATA_FEW_SERVERS", severity="warn"}', values: 1x5}
    alert_rule_test:
      - {alertname: BlockdHealthError, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdHealthError
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, code: COPY_DIFFERS}
            exp_annotations:
              summary: Cluster a reports the error COPY_DIFFERS
              description: Run `blockctl status` and `blockctl explain COPY_DIFFERS`.
              runbook_url: docs/guides/runbook.md#blockdhealtherror

  - name: the keys of encrypted volumes are unavailable or missing
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_health_checks{cluster="a", code="KEYS_UNAVAILABLE", severity="error"}', values: 1x5}
      - {series: 'blockd_cluster_health_checks{cluster="b", code="KEY_MISSING", severity="error"}', values: 1x5}
    alert_rule_test:
      - alertname: BlockdHealthError
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, code: KEYS_UNAVAILABLE}
            exp_annotations:
              summary: Cluster a reports the error KEYS_UNAVAILABLE
              description: Run `blockctl status` and `blockctl explain KEYS_UNAVAILABLE`.
              runbook_url: docs/guides/runbook.md#blockdhealtherror
          - exp_labels: {severity: critical, cluster: b, code: KEY_MISSING}
            exp_annotations:
              summary: Cluster b reports the error KEY_MISSING
              description: Run `blockctl status` and `blockctl explain KEY_MISSING`.
              runbook_url: docs/guides/runbook.md#blockdhealtherror

  - name: data is unavailable, not merely degraded
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_health_checks{cluster="a", code="VOLUME_UNAVAILABLE", severity="error"}', values: 1x2}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="VOLUME_DEGRADED", severity="warn"}', values: 1x2}
    alert_rule_test:
      - {alertname: BlockdDataUnavailable, eval_time: 1m, exp_alerts: []}
      - alertname: BlockdDataUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, code: VOLUME_UNAVAILABLE}
            exp_annotations:
              summary: Volumes of cluster a cannot be read or written
              description: The cluster reports VOLUME_UNAVAILABLE. Start the hosts that are down.
              runbook_url: docs/guides/runbook.md#blockddataunavailable
      - {alertname: BlockdDataUnavailable, eval_time: 4m, exp_alerts: []}

  - name: a request waits for longer than a failover
    interval: 1m
    input_series:
      - {series: 'blockd_volume_oldest_request_age_seconds{cluster="a", node="n1", volume="db"}', values: 0 5 65 0}
      - {series: 'blockd_volume_oldest_request_age_seconds{cluster="a", node="n1", volume="web"}', values: 0 3 3 0}
    alert_rule_test:
      - {alertname: BlockdVolumeStalled, eval_time: 1m, exp_alerts: []}
      - alertname: BlockdVolumeStalled
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, node: n1, volume: db}
            exp_annotations:
              summary: I/O on volume db is stalled
              description: A guest on host n1 has been waiting for a request for 1m 5s.
              runbook_url: docs/guides/runbook.md#blockdvolumestalled
      - {alertname: BlockdVolumeStalled, eval_time: 3m, exp_alerts: []}

  - name: new errors count, but neither old ones nor a restart
    interval: 1m
    input_series:
      - {series: 'blockd_volume_errors_total{cluster="a", volume="db", kind="write"}', values: 0 0 2x12}
      - {series: 'blockd_volume_errors_total{cluster="a", volume="web", kind="write"}', values: 7 7 0x12}
    alert_rule_test:
      - {alertname: BlockdVolumeErrors, eval_time: 1m, exp_alerts: []}
      - alertname: BlockdVolumeErrors
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, volume: db}
            exp_annotations:
              summary: Requests to volume db have failed
              description: A guest has received I/O errors in the last 10 minutes, and may have made its file system read-only.
              runbook_url: docs/guides/runbook.md#blockdvolumeerrors
      - {alertname: BlockdVolumeErrors, eval_time: 13m, exp_alerts: []}

  - name: a busy volume is slow, unlike a fast, a nearly idle and an idle one
    interval: 1m
    input_series:
      - {series: 'blockd_volume_request_duration_seconds_sum{cluster="a", volume="db", kind="write"}', values: 0+150x13}
      - {series: 'blockd_volume_request_duration_seconds_count{cluster="a", volume="db", kind="write"}', values: 0+6000x13}
      - {series: 'blockd_volume_request_duration_seconds_sum{cluster="a", volume="fast", kind="write"}', values: 0+114x13}
      - {series: 'blockd_volume_request_duration_seconds_count{cluster="a", volume="fast", kind="write"}', values: 0+6000x13}
      - {series: 'blockd_volume_request_duration_seconds_sum{cluster="a", volume="quiet", kind="write"}', values: 0+1x13}
      - {series: 'blockd_volume_request_duration_seconds_count{cluster="a", volume="quiet", kind="write"}', values: 0+2x13}
      - {series: 'blockd_volume_request_duration_seconds_sum{cluster="a", volume="idle", kind="write"}', values: 9x13}
      - {series: 'blockd_volume_request_duration_seconds_count{cluster="a", volume="idle", kind="write"}', values: 9x13}
    alert_rule_test:
      - {alertname: BlockdVolumeLatencyHigh, eval_time: 10m, exp_alerts: []}
      - alertname: BlockdVolumeLatencyHigh
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, volume: db, kind: write}
            exp_annotations:
              summary: Volume db is slow
              description: Its mean write latency is 25ms, and has been above 20 ms for 10 minutes.
              runbook_url: docs/guides/runbook.md#blockdvolumelatencyhigh

  - name: volumes stay degraded, except because of maintenance
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_volumes_degraded{cluster="a"}', values: 3x30}
      - {series: 'blockd_node_maintenance{cluster="a", node="n1"}', values: 1x30}
      - {series: 'blockd_node_up{cluster="a", node="n1"}', values: 1x30}
      - {series: 'blockd_cluster_volumes_degraded{cluster="b"}', values: 3x30}
      - {series: 'blockd_node_maintenance{cluster="b", node="n1"}', values: 1x30}
      - {series: 'blockd_node_up{cluster="b", node="n1"}', values: 0x30}
      - {series: 'blockd_cluster_volumes_degraded{cluster="c"}', values: 0x30}
    alert_rule_test:
      - {alertname: BlockdVolumesDegraded, eval_time: 29m, exp_alerts: []}
      - alertname: BlockdVolumesDegraded
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: Volumes of cluster a have reduced redundancy
              description: Volumes have been degraded for 30 minutes. Their number is now 3.
              runbook_url: docs/guides/runbook.md#blockdvolumesdegraded

  - name: one alert covers all volumes of a plan
    interval: 1m
    input_series:
      - {series: 'blockd_policy_late{cluster="a", policy="nightly", volume="db"}', values: 1x10}
      - {series: 'blockd_policy_late{cluster="a", policy="nightly", volume="web"}', values: 1x10}
      - {series: 'blockd_policy_late{cluster="a", policy="hourly", volume="db"}', values: 0x10}
    alert_rule_test:
      - {alertname: BlockdPolicyLate, eval_time: 9m, exp_alerts: []}
      - alertname: BlockdPolicyLate
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, policy: nightly}
            exp_annotations:
              summary: Snapshots of plan nightly are overdue
              description: The number of affected volumes is 2. `blockctl plan list nightly` gives the reason.
              runbook_url: docs/guides/runbook.md#blockdpolicylate

  - name: clusters are 79 %, 85 % and 91 % full, and one has no drives
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_stored_bytes{cluster="a"}', values: 79x15}
      - {series: 'blockd_cluster_usable_bytes{cluster="a"}', values: 100x15}
      - {series: 'blockd_cluster_stored_bytes{cluster="b"}', values: 85x15}
      - {series: 'blockd_cluster_usable_bytes{cluster="b"}', values: 100x15}
      - {series: 'blockd_cluster_stored_bytes{cluster="c"}', values: 91x15}
      - {series: 'blockd_cluster_usable_bytes{cluster="c"}', values: 100x15}
      - {series: 'blockd_cluster_stored_bytes{cluster="d"}', values: 1x15}
      - {series: 'blockd_cluster_usable_bytes{cluster="d"}', values: 0x15}
    alert_rule_test:
      - {alertname: BlockdCapacityHigh, eval_time: 14m, exp_alerts: []}
      - alertname: BlockdCapacityHigh
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: b}
            exp_annotations:
              summary: Cluster b is more than 80 % full
              description: Data occupies 85% of the usable capacity. Plan to free space or add drives.
              runbook_url: docs/guides/runbook.md#blockdcapacityhigh
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: Cluster c is more than 80 % full
              description: Data occupies 91% of the usable capacity. Plan to free space or add drives.
              runbook_url: docs/guides/runbook.md#blockdcapacityhigh
      - {alertname: BlockdCapacityCritical, eval_time: 9m, exp_alerts: []}
      - alertname: BlockdCapacityCritical
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: Cluster c is more than 90 % full
              description: Data occupies 91% of the usable capacity. Free space or add drives now.
              runbook_url: docs/guides/runbook.md#blockdcapacitycritical

  - name: the alert continues when a nearly full drive becomes full
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_health_checks{cluster="a", code="DRIVE_NEARLY_FULL", severity="error"}', values: 1 1 stale}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="DRIVE_FULL", severity="error"}', values: _ _ 1}
      - {series: 'blockd_cluster_health_checks{cluster="b", code="DRIVE_USAGE_HIGH", severity="warn"}', values: 1x2}
    alert_rule_test:
      - {alertname: BlockdDriveNearlyFull, eval_time: 1m, exp_alerts: []}
      - alertname: BlockdDriveNearlyFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations:
              summary: A drive of cluster a is full or nearly full
              description: Writes that need new space fail on a full drive, even if other drives have room.
              runbook_url: docs/guides/runbook.md#blockddrivenearlyfull

  - name: a host stays down, unlike one in maintenance
    interval: 1m
    input_series:
      - {series: 'blockd_node_up{cluster="a", node="n1"}', values: 0x10 1 1}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 0x12}
      - {series: 'blockd_node_up{cluster="a", node="n3"}', values: 1x12}
      - {series: 'blockd_node_maintenance{cluster="a", node="n1"}', values: 0x12}
      - {series: 'blockd_node_maintenance{cluster="a", node="n2"}', values: 1x12}
      - {series: 'blockd_node_maintenance{cluster="b", node="n1"}', values: 1x12}
    alert_rule_test:
      - {alertname: BlockdNodeDown, eval_time: 9m, exp_alerts: []}
      - alertname: BlockdNodeDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, node: n1}
            exp_annotations:
              summary: Host n1 is down
              description: The host has been down for about 10 minutes, and is not in maintenance.
              runbook_url: docs/guides/runbook.md#blockdnodedown
      - {alertname: BlockdNodeDown, eval_time: 12m, exp_alerts: []}

  - name: a metadata server is down, but neither with its host nor for maintenance
    interval: 1m
    input_series:
      - {series: 'blockd_metad_up{cluster="a", node="witness"}', values: 0x10}
      - {series: 'blockd_metad_up{cluster="a", node="n1"}', values: 1x10}
      - {series: 'blockd_metad_up{cluster="a", node="n2"}', values: 0x10}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 0x10}
      - {series: 'blockd_metad_up{cluster="a", node="n3"}', values: 0x10}
      - {series: 'blockd_node_maintenance{cluster="a", node="n3"}', values: 1x10}
    alert_rule_test:
      - {alertname: BlockdMetadDown, eval_time: 9m, exp_alerts: []}
      - alertname: BlockdMetadDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: witness}
            exp_annotations:
              summary: The metadata server on witness is down
              description: It has not contacted the leader for about 10 minutes. The loss of another metadata server may cost the quorum.
              runbook_url: docs/guides/runbook.md#blockdmetaddown

  - name: running daemons cannot be scraped
    interval: 1m
    input_series:
      - {series: 'up{cluster="a", daemon="blockd", node="n1"}', values: 0x10}
      - {series: 'up{cluster="a", daemon="metad", host="n1"}', values: 0x10}
      - {series: 'blockd_node_up{cluster="a", node="n1"}', values: 1x10}
      - {series: 'blockd_metad_up{cluster="a", node="n1"}', values: 1x10}
      - {series: 'up{cluster="a", daemon="blockd", node="n2"}', values: 0x10}
      - {series: 'up{cluster="a", daemon="metad", host="n2"}', values: 0x10}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 0x10}
      - {series: 'blockd_metad_up{cluster="a", node="n2"}', values: 0x10}
      - {series: 'up{cluster="a", daemon="blockd", node="n3"}', values: 1x10}
    alert_rule_test:
      - {alertname: BlockdScrapeFailing, eval_time: 9m, exp_alerts: []}
      - alertname: BlockdScrapeFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, daemon: blockd, node: n1}
            exp_annotations:
              summary: Prometheus cannot scrape blockd on n1
              description: The cluster does not report this daemon as down. Alerts that need its metrics cannot fire.
              runbook_url: docs/guides/runbook.md#blockdscrapefailing
          - exp_labels: {severity: warning, cluster: a, daemon: metad, node: n1}
            exp_annotations:
              summary: Prometheus cannot scrape metad on n1
              description: The cluster does not report this daemon as down. Alerts that need its metrics cannot fire.
              runbook_url: docs/guides/runbook.md#blockdscrapefailing

  - name: a link between two running hosts is down
    interval: 1m
    input_series:
      - {series: 'blockd_link_up{cluster="a", node="n1", peer="n2"}', values: 0x10}
      - {series: 'blockd_link_up{cluster="a", node="n2", peer="n1"}', values: 1x10}
      - {series: 'blockd_link_up{cluster="a", node="n1", peer="n3"}', values: 0x10}
      - {series: 'blockd_link_up{cluster="a", node="n3", peer="n1"}', values: 0x10}
      - {series: 'blockd_node_up{cluster="a", node="n1"}', values: 1x10}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 1x10}
      - {series: 'blockd_node_up{cluster="a", node="n3"}', values: 0x10}
    alert_rule_test:
      - {alertname: BlockdLinkDown, eval_time: 9m, exp_alerts: []}
      - alertname: BlockdLinkDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1, peer: n2}
            exp_annotations:
              summary: Host n1 cannot reach host n2
              description: The cluster reports neither host as down, so the network between them is probably at fault.
              runbook_url: docs/guides/runbook.md#blockdlinkdown

  - name: a clock is behind
    interval: 1m
    input_series:
      - {series: 'blockd_node_clock_offset_seconds{cluster="a", node="n1"}', values: -90x15}
      - {series: 'blockd_node_clock_offset_seconds{cluster="a", node="n2"}', values: 0x15}
      - {series: 'blockd_node_clock_offset_seconds{cluster="b", node="n1"}', values: 0.4x15}
    alert_rule_test:
      - {alertname: BlockdClockSkew, eval_time: 14m, exp_alerts: []}
      - alertname: BlockdClockSkew
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: The clocks of cluster a disagree
              description: A host's clock differs from the cluster leader's by 1m 30s.
              runbook_url: docs/guides/runbook.md#blockdclockskew

  - name: a drive is down while its host is up
    interval: 1m
    input_series:
      - {series: 'blockd_drive_up{cluster="a", node="n1", drive="d1"}', values: 0x5}
      - {series: 'blockd_drive_up{cluster="a", node="n1", drive="d2"}', values: 1x5}
      - {series: 'blockd_node_up{cluster="a", node="n1"}', values: 1x5}
      - {series: 'blockd_drive_up{cluster="a", node="n2", drive="d3"}', values: 0x5}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 0x5}
    alert_rule_test:
      - {alertname: BlockdDriveDown, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdDriveDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1, drive: d1}
            exp_annotations:
              summary: Drive d1 on host n1 is down
              description: The host is running, but the drive has failed or is missing.
              runbook_url: docs/guides/runbook.md#blockddrivedown

  - name: a failed self-assessment is remembered during a reboot
    interval: 1m
    input_series:
      - {series: 'blockd_drive_smart_passed{cluster="a", node="n1", drive="d1"}', values: 1 0 stale}
      - {series: 'blockd_drive_smart_passed{cluster="a", node="n1", drive="d2"}', values: 1x8}
    alert_rule_test:
      - {alertname: BlockdDriveFailing, eval_time: 0m, exp_alerts: []}
      - alertname: BlockdDriveFailing
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1, drive: d1}
            exp_annotations:
              summary: Drive d1 on host n1 predicts its own failure
              description: The device fails its SMART self-assessment. Replace it.
              runbook_url: docs/guides/runbook.md#blockddrivefailing

  - name: a drive reaches 90 % of its endurance
    interval: 1m
    input_series:
      - {series: 'blockd_drive_wear_ratio{cluster="a", node="n1", drive="d1"}', values: 0.89 0.9}
      - {series: 'blockd_drive_wear_ratio{cluster="a", node="n1", drive="d2"}', values: 0.5 0.5}
    alert_rule_test:
      - {alertname: BlockdDriveWearingOut, eval_time: 0m, exp_alerts: []}
      - alertname: BlockdDriveWearingOut
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1, drive: d1}
            exp_annotations:
              summary: Drive d1 on host n1 is wearing out
              description: The device has used 90% of its rated endurance.
              runbook_url: docs/guides/runbook.md#blockddrivewearingout

  - name: a busy drive is slow, unlike a fast and a nearly idle one
    interval: 1m
    input_series:
      - {series: 'blockd_drive_operation_duration_seconds_sum{cluster="a", node="n1", drive="d1", kind="write"}', values: 0+300x18}
      - {series: 'blockd_drive_operation_duration_seconds_count{cluster="a", node="n1", drive="d1", kind="write"}', values: 0+6000x18}
      - {series: 'blockd_drive_operation_duration_seconds_sum{cluster="a", node="n1", drive="d2", kind="write"}', values: 0+6x18}
      - {series: 'blockd_drive_operation_duration_seconds_count{cluster="a", node="n1", drive="d2", kind="write"}', values: 0+6000x18}
      - {series: 'blockd_drive_operation_duration_seconds_sum{cluster="a", node="n1", drive="d3", kind="write"}', values: 0+1x18}
      - {series: 'blockd_drive_operation_duration_seconds_count{cluster="a", node="n1", drive="d3", kind="write"}', values: 0+2x18}
    alert_rule_test:
      - {alertname: BlockdDriveLatencyHigh, eval_time: 15m, exp_alerts: []}
      - alertname: BlockdDriveLatencyHigh
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1, drive: d1}
            exp_annotations:
              summary: Drive d1 on host n1 is slow
              description: Its mean latency is 50ms, and has been above 20 ms for 15 minutes.
              runbook_url: docs/guides/runbook.md#blockddrivelatencyhigh
