---
blockd_upgrade_node: "{{ blockd_node_name | default(inventory_hostname) }}"
# Restarting a node does not make these worse.
blockd_upgrade_unrelated_warnings:
  - ALERT_UNDELIVERED
  - BACKUP_DAMAGED
  - BACKUP_FAILED
  - BACKUP_JOB_WAITING
  - BACKUP_OVERDUE
  - BACKUP_READ_ONLY
  - BACKUP_TASKS_STALLED
  - BACKUP_UNCOVERED
  - CLUSTER_FILLING_UP
  - CLUSTER_NO_REBUILD_SPACE
  - DELETIONS_PAUSED
  - DRIVE_HISTORY_MEMORY_LOW
  - RESTORE_TEST_FAILED
  - RESTORE_TEST_OVERDUE
  - JOB_STALLED
  - KIT_NOT_SAVED
  - KIT_OUTDATED
  - HOST_CHECK_FAILED
  - HOST_MEMORY_LOW
  - PROXMOX_INCOMPATIBLE
  - SHARE_IMPAIRED
  - SHARE_NEARLY_FULL
  - SNAPSHOT_DAMAGED
  - STANDBY_LAGGING
  - TIER_CONFLICT
  - VOLUME_ON_SLOW_DRIVE
  - VOLUME_ON_SLOW_MEDIA
  - TIER_FULL
# Every upgrade mixes versions for a while.
blockd_upgrade_accept: >-
  {{ blockd_upgrade_accepted_warnings + blockd_upgrade_unrelated_warnings + ['CLUSTER_VERSIONS_MIXED']
     + ['RESTART_PENDING']
     + (['METADATA_FEW_SERVERS', 'VOLUME_NOT_REPLICATED'] if blockd_upgrade_allow_interruption | bool else []) }}
