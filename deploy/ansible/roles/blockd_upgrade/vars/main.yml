---
blockd_upgrade_node: "{{ blockd_node_name | default(inventory_hostname) }}"
# Restarting a node does not make these worse.
blockd_upgrade_unrelated_warnings:
  - BACKUP_DAMAGED
  - BACKUP_FAILED
  - BACKUP_OVERDUE
  - BACKUP_TASKS_STALLED
  - DRILL_FAILED
  - DRILL_OVERDUE
  - STANDBY_LAGGING
  - TIER_CONFLICT
  - TIER_FULL
# Every upgrade mixes versions for a while.
blockd_upgrade_accept: >-
  {{ blockd_upgrade_accepted_warnings + blockd_upgrade_unrelated_warnings + ['CLUSTER_VERSIONS_MIXED']
     + (['METAD_FEW', 'VOLUME_NOT_REPLICATED'] if blockd_upgrade_allow_interruption | bool else []) }}
