---
blockd_node_cluster_name: blockd
blockd_node_name: "{{ inventory_hostname }}"
blockd_node_address: "{{ ansible_host | default(inventory_hostname) }}"
blockd_node_storage_address: ""
blockd_node_zone: ""
blockd_node_shards: ""
blockd_node_witness: false
blockd_node_drives: []
blockd_node_overwrite_serials: []
blockd_node_may_create_cluster: true
blockd_node_key_file: ""
blockd_node_vault_token: ""
blockd_node_hooks: []
