# The alerts about backups, drills, standbys and tiers.
rule_files: [../rules.yml]
evaluation_interval: 1m

tests:
  - name: BlockdBackupFailed fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_backup_failed{cluster="a", repository="r", volume="v"}', values: 1x9 0x3}
      - {series: 'blockd_backup_failed{cluster="a", repository="r", volume="w"}', values: 0x13}
      - {series: 'blockd_repository_metadata_failed{cluster="a", repository="r"}', values: 1x9 0x3}
    alert_rule_test:
      - {alertname: BlockdBackupFailed, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdBackupFailed
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, repository: r}
            exp_annotations:
              summary: Backups to repository r have failed
              description: The number of failed backups is 2. `blockctl status` gives a reason.
              runbook_url: docs/guides/runbook.md#blockdbackupfailed
      - {alertname: BlockdBackupFailed, eval_time: 12m, exp_alerts: []}

  - name: BlockdBackupOverdue fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_backup_overdue{cluster="a", policy="p"}', values: 3x9 0x3}
      - {series: 'blockd_backup_overdue{cluster="a", policy="q"}', values: 0x13}
    alert_rule_test:
      - {alertname: BlockdBackupOverdue, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdBackupOverdue
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, policy: p}
            exp_annotations:
              summary: Backups of plan p are overdue
              description: The number of affected volumes is 3. A restore would lose more data than planned.
              runbook_url: docs/guides/runbook.md#blockdbackupoverdue
      - {alertname: BlockdBackupOverdue, eval_time: 12m, exp_alerts: []}

  - name: BlockdBackupDamaged fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_repository_damaged_backups{cluster="a", repository="r"}', values: 4x9 0x3}
    alert_rule_test:
      - {alertname: BlockdBackupDamaged, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdBackupDamaged
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, repository: r}
            exp_annotations:
              summary: Repository r has damaged backups
              description: The number of backups that cannot be restored completely is 4.
              runbook_url: docs/guides/runbook.md#blockdbackupdamaged
      - {alertname: BlockdBackupDamaged, eval_time: 12m, exp_alerts: []}

  - name: BlockdBackupTasksStalled fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_cluster_health_checks{cluster="a", code="BACKUP_TASKS_STALLED", severity="warn"}', values: 1x9 stale}
    alert_rule_test:
      - {alertname: BlockdBackupTasksStalled, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdBackupTasksStalled
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: No backup daemon of cluster a is working
              description: Jobs are waiting, but no host runs them. Check `systemctl status blockd-backup`.
              runbook_url: docs/guides/runbook.md#blockdbackuptasksstalled
      - {alertname: BlockdBackupTasksStalled, eval_time: 12m, exp_alerts: []}

  - name: BlockdDrillFailed fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_drill_failed{cluster="a", repository="r", volume="v"}', values: 1x9 0x3}
    alert_rule_test:
      - {alertname: BlockdDrillFailed, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdDrillFailed
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, repository: r, volume: v}
            exp_annotations:
              summary: The restore test of volume v has failed
              description: Its newest backup in r may be unusable. `blockctl status` gives the reason.
              runbook_url: docs/guides/runbook.md#blockddrillfailed
      - {alertname: BlockdDrillFailed, eval_time: 12m, exp_alerts: []}

  - name: BlockdDrillOverdue fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_drill_overdue{cluster="a", policy="p"}', values: 1x9 0x3}
    alert_rule_test:
      - {alertname: BlockdDrillOverdue, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdDrillOverdue
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, policy: p}
            exp_annotations:
              summary: Restore tests of plan p are overdue
              description: The number of volumes whose backups were not tested in time is 1.
              runbook_url: docs/guides/runbook.md#blockddrilloverdue
      - {alertname: BlockdDrillOverdue, eval_time: 12m, exp_alerts: []}

  - name: BlockdStandbyLagging fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_standby_lag_seconds{cluster="a", repository="r", volume="v"}', values: 2760+60x9 60x3}
      - {series: 'blockd_standby_max_lag_seconds{cluster="a", repository="r", volume="v"}', values: 2700x13}
      - {series: 'blockd_standby_lag_seconds{cluster="a", repository="r", volume="w"}', values: 3000x13}
      - {series: 'blockd_standby_max_lag_seconds{cluster="a", repository="r", volume="w"}', values: 90000x13}
    alert_rule_test:
      - {alertname: BlockdStandbyLagging, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdStandbyLagging
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, repository: r}
            exp_annotations:
              summary: Standbys from repository r are behind
              description: The number of standbys whose data is too old is 1. See `blockctl standby list`.
              runbook_url: docs/guides/runbook.md#blockdstandbylagging
      - {alertname: BlockdStandbyLagging, eval_time: 12m, exp_alerts: []}

  - name: BlockdTierFull fires after five minutes, and ends with its cause
    interval: 1m
    input_series:
      - {series: 'blockd_tier_used_bytes{cluster="a", tier="warm"}', values: 110x9 100x3}
      - {series: 'blockd_tier_max_bytes{cluster="a", tier="warm"}', values: 100x13}
    alert_rule_test:
      - {alertname: BlockdTierFull, eval_time: 4m, exp_alerts: []}
      - alertname: BlockdTierFull
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, tier: warm}
            exp_annotations:
              summary: The warm tier exceeds its maximum size
              description: It is at 110% of the maximum, and no volume is moved into it.
              runbook_url: docs/guides/runbook.md#blockdtierfull
      - {alertname: BlockdTierFull, eval_time: 12m, exp_alerts: []}
