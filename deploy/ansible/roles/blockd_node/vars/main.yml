---
# The hosts that have been examined, and those of them that are in the cluster.
blockd_node_examined: >-
  {{ groups['blockd'] | map('extract', hostvars) | selectattr('blockd_node_host.member', 'defined')
     | map(attribute='inventory_hostname') | list }}
blockd_node_members: >-
  {{ blockd_node_examined | map('extract', hostvars) | selectattr('blockd_node_host.member')
     | map(attribute='inventory_hostname') | list }}
# The host that issues the tokens, and that creates the cluster if there is none.
blockd_node_sponsor: "{{ (blockd_node_members + groups['blockd']) | first }}"
blockd_node_config_dir: /etc/blockd
