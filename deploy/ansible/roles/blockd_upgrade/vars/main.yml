---
blockd_upgrade_node: "{{ blockd_node_name | default(inventory_hostname) }}"
# Every upgrade mixes versions for a while.
blockd_upgrade_accept: >-
  {{ blockd_upgrade_accepted_warnings + ['CLUSTER_VERSIONS_MIXED']
     + (['METAD_FEW', 'VOLUME_NOT_REPLICATED'] if blockd_upgrade_allow_interruption | bool else []) }}
