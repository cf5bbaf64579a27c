---
blockd_remove_node: "{{ hostvars[blockd_remove_host].blockd_node_name | default(blockd_remove_host) }}"
blockd_remove_row: "{{ (blockd_remove_nodes.stdout | from_json).nodes | selectattr('name', '==', blockd_remove_node) | list }}"
