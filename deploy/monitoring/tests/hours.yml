# Alerts that involve hours or days. The long evaluation interval keeps these tests quick.
rule_files: [../rules.yml]
evaluation_interval: 30m

tests:
  - name: a warning that has no alert of its own
    interval: 30m
    input_series:
      - {series: 'blockd_cluster_health_checks{cluster="a", code="METADATA_FEW_SERVERS", severity="warn"}', values: 1x2}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="HOST_MAINTENANCE", severity="warn"}', values: 1x2}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="POLICY_LATE", severity="warn"}', values: 1x2}
      - {series: 'blockd_cluster_health_checks{cluster="a", code="BACKUP_OVERDUE", severity="warn"}', values: 1x2}
    alert_rule_test:
      - {alertname: BlockdHealthWarning, eval_time: 30m, exp_alerts: []}
      - alertname: BlockdHealthWarning
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, code: METADATA_FEW_SERVERS}
            exp_annotations:
              summary: Cluster a reports the warning METADATA_FEW_SERVERS
              description: Run `blockctl status` and `blockctl explain METADATA_FEW_SERVERS`.
              runbook_url: docs/guides/runbook.md#blockdhealthwarning

  - name: a job stays blocked
    interval: 30m
    input_series:
      - {series: 'blockd_cluster_jobs_stalled{cluster="a"}', values: 1 1 1 0}
      - {series: 'blockd_cluster_jobs_stalled{cluster="b"}', values: 1 0 1 0}
    alert_rule_test:
      - {alertname: BlockdJobStalled, eval_time: 30m, exp_alerts: []}
      - alertname: BlockdJobStalled
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: A job in cluster a cannot proceed
              description: A job has been blocked for an hour. `blockctl job list` gives the reason.
              runbook_url: docs/guides/runbook.md#blockdjobstalled
      - {alertname: BlockdJobStalled, eval_time: 90m, exp_alerts: []}

  - name: a failure is reported for an hour
    interval: 30m
    input_series:
      - {series: 'blockd_cluster_snapshot_failure_timestamp_seconds{cluster="a"}', values: 0 1500x2}
    alert_rule_test:
      - {alertname: BlockdSnapshotFailed, eval_time: 0m, exp_alerts: []}
      - alertname: BlockdSnapshotFailed
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: A snapshot in cluster a has failed
              description: A snapshot was aborted 5m 0s ago. `blockctl events` names it.
              runbook_url: docs/guides/runbook.md#blockdsnapshotfailed
      - {alertname: BlockdSnapshotFailed, eval_time: 90m, exp_alerts: []}

  - name: the space lasts for 10 days in one cluster, and 20 in another
    interval: 30m
    input_series:
      - {series: 'blockd_cluster_full_in_seconds{cluster="a"}', values: 864000x2}
      - {series: 'blockd_cluster_full_in_seconds{cluster="b"}', values: 1728000x2}
    alert_rule_test:
      - {alertname: BlockdFullSoon, eval_time: 30m, exp_alerts: []}
      - alertname: BlockdFullSoon
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: Cluster a will be full within two weeks
              description: At the recent rate of growth, the free space lasts for 10.0 days.
              runbook_url: docs/guides/runbook.md#blockdfullsoon

  - name: the copies of a lost host would not fit
    interval: 30m
    input_series:
      - {series: 'blockd_cluster_free_after_node_loss_bytes{cluster="a"}', values: -2147483648x2}
      - {series: 'blockd_cluster_free_after_node_loss_bytes{cluster="b"}', values: 4096x2}
    alert_rule_test:
      - {alertname: BlockdCannotRebuild, eval_time: 30m, exp_alerts: []}
      - alertname: BlockdCannotRebuild
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: Cluster a has no room to rebuild a lost host
              description: After the loss of a host, 2GiB of data would stay degraded.
              runbook_url: docs/guides/runbook.md#blockdcannotrebuild

  - name: maintenance is forgotten
    interval: 30m
    input_series:
      - {series: 'blockd_node_maintenance{cluster="a", node="n1"}', values: 1x24}
      - {series: 'blockd_node_maintenance{cluster="a", node="n2"}', values: 1x8 0x16}
    alert_rule_test:
      - {alertname: BlockdMaintenanceLong, eval_time: 11h, exp_alerts: []}
      - alertname: BlockdMaintenanceLong
        eval_time: 12h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1}
            exp_annotations:
              summary: Host n1 has been in maintenance for 12 hours
              description: While the host is in maintenance, its failure causes neither a rebuild nor an alert.
              runbook_url: docs/guides/runbook.md#blockdmaintenancelong

  - name: new media errors and bad blocks count, but old ones do not
    interval: 30m
    input_series:
      - {series: 'blockd_drive_media_errors_total{cluster="a", node="n1", drive="d1"}', values: 4 4 5x52}
      - {series: 'blockd_drive_bad_blocks_found_total{cluster="a", node="n1", drive="d1"}', values: 0 0 1x52}
      - {series: 'blockd_drive_bad_blocks_found_total{cluster="a", node="n1", drive="d2"}', values: 0 0 1x52}
      - {series: 'blockd_drive_media_errors_total{cluster="a", node="n1", drive="d3"}', values: 9x54}
    alert_rule_test:
      - {alertname: BlockdDriveErrors, eval_time: 30m, exp_alerts: []}
      - alertname: BlockdDriveErrors
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, node: n1, drive: d1}
            exp_annotations:
              summary: Drive d1 on host n1 is collecting errors
              description: The drive has had new media errors or bad blocks in the last 24 hours.
              runbook_url: docs/guides/runbook.md#blockddriveerrors
          - exp_labels: {severity: warning, cluster: a, node: n1, drive: d2}
            exp_annotations:
              summary: Drive d2 on host n1 is collecting errors
              description: The drive has had new media errors or bad blocks in the last 24 hours.
              runbook_url: docs/guides/runbook.md#blockddriveerrors
      - {alertname: BlockdDriveErrors, eval_time: 26h, exp_alerts: []}

  - name: two daemons do not renew their certificates
    interval: 30m
    input_series:
      - {series: 'blockd_certificate_expiry_timestamp_seconds{cluster="a", daemon="blockd", node="n1"}', values: 1728000x2}
      - {series: 'blockd_certificate_expiry_timestamp_seconds{cluster="a", daemon="metad", host="n2"}', values: 1728000x2}
      - {series: 'blockd_certificate_expiry_timestamp_seconds{cluster="a", daemon="blockd", node="n3"}', values: 21600000x2}
    alert_rule_test:
      - {alertname: BlockdCertificateExpiring, eval_time: 30m, exp_alerts: []}
      - alertname: BlockdCertificateExpiring
        eval_time: 1h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, daemon: blockd, node: n1}
            exp_annotations:
              summary: The certificate of blockd on n1 is not being renewed
              description: It expires in 20 days, and the daemon then loses contact with the cluster.
              runbook_url: docs/guides/runbook.md#blockdcertificateexpiring
          - exp_labels: {severity: warning, cluster: a, daemon: metad, node: n2}
            exp_annotations:
              summary: The certificate of metad on n2 is not being renewed
              description: It expires in 20 days, and the daemon then loses contact with the cluster.
              runbook_url: docs/guides/runbook.md#blockdcertificateexpiring

  - name: a user's certificate expires, unlike a lasting and a short-lived one
    interval: 30m
    input_series:
      - {series: 'blockd_user_certificate_expiry_timestamp_seconds{cluster="a", user="ann"}', values: 864000x48 34560000}
      - {series: 'blockd_user_certificate_expiry_timestamp_seconds{cluster="a", user="bob"}', values: 34560000x49}
      - {series: 'blockd_user_certificate_expiry_timestamp_seconds{cluster="a", user="intern"}', values: 3600x49}
    alert_rule_test:
      - {alertname: BlockdUserCertificateExpiring, eval_time: 23h, exp_alerts: []}
      - alertname: BlockdUserCertificateExpiring
        eval_time: 24h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, user: ann}
            exp_annotations:
              summary: The certificate of user ann expires soon
              description: It expires in 9 days, and does not renew itself.
              runbook_url: docs/guides/runbook.md#blockdusercertificateexpiring
      - {alertname: BlockdUserCertificateExpiring, eval_time: 24h30m, exp_alerts: []}

  - name: a token expires, unlike a lasting and a short-lived one
    interval: 30m
    input_series:
      - {series: 'blockd_api_token_expiry_timestamp_seconds{cluster="a", token="ann"}', values: 864000x48 34560000}
      - {series: 'blockd_api_token_expiry_timestamp_seconds{cluster="a", token="bob"}', values: 34560000x49}
      - {series: 'blockd_api_token_expiry_timestamp_seconds{cluster="a", token="intern"}', values: 3600x49}
    alert_rule_test:
      - {alertname: BlockdTokenExpiring, eval_time: 23h, exp_alerts: []}
      - alertname: BlockdTokenExpiring
        eval_time: 24h
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, token: ann}
            exp_annotations:
              summary: The API token ann expires soon
              description: It expires in 9 days, and does not renew itself.
              runbook_url: docs/guides/runbook.md#blockdtokenexpiring
      - {alertname: BlockdTokenExpiring, eval_time: 24h30m, exp_alerts: []}
