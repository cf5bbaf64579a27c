---
# Seven nodes in three racks, with separate management and storage networks.
blockd:
  vars:
    ansible_user: root
    blockd_package_file: /root/blockd_0.4.0_amd64.deb
    blockd_node_cluster_name: production
    # Names below /dev/disk/by-id are safer, because these can change at a reboot.
    blockd_node_drives: [/dev/nvme1n1, /dev/nvme2n1]
  hosts:
    node01:
      ansible_host: 10.0.0.1
      blockd_node_storage_address: 10.1.0.1
      blockd_node_zone: rack1
    node02:
      ansible_host: 10.0.0.2
      blockd_node_storage_address: 10.1.0.2
      blockd_node_zone: rack2
    node03:
      ansible_host: 10.0.0.3
      blockd_node_storage_address: 10.1.0.3
      blockd_node_zone: rack3
    node04:
      ansible_host: 10.0.0.4
      blockd_node_storage_address: 10.1.0.4
      blockd_node_zone: rack1
    node05:
      ansible_host: 10.0.0.5
      blockd_node_storage_address: 10.1.0.5
      blockd_node_zone: rack2
    node06:
      ansible_host: 10.0.0.6
      blockd_node_storage_address: 10.1.0.6
      blockd_node_zone: rack3
      # This drive holds an old file system, which may be destroyed.
      blockd_node_overwrite_serials: [S64HNE0T512345]
    node07:
      ansible_host: 10.0.0.7
      blockd_node_storage_address: 10.1.0.7
      blockd_node_zone: rack1
      # This node only runs guests.
      blockd_node_drives: []
