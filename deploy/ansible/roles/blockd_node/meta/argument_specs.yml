---
argument_specs:
  main:
    short_description: Make a host a member of the cluster, and add its drives
    description: The inventory group `blockd` must contain all hosts of the cluster, and no others.
    options:
      blockd_node_cluster_name:
        description: Name of the cluster, used when it is created.
        type: str
        default: blockd
      blockd_node_name:
        description: Name of the host, by default its inventory name. It cannot change after the host has joined.
        type: str
      blockd_node_address:
        description: IP address or host name at which other hosts reach this one, by default ansible_host.
        type: str
      blockd_node_storage_address:
        description: Address for replication, if it differs.
        type: str
        default: ""
      blockd_node_zone:
        description: Failure domain that contains the host, such as a rack.
        type: str
        default: ""
      blockd_node_shards:
        description: Number of threads that serve I/O, from 1 to 16, or C(auto). A running blockd is not restarted.
        type: raw
        default: ""
      blockd_node_witness:
        description: Run only a metadata server, as the third vote of a cluster with two data hosts.
        type: bool
        default: false
      blockd_node_drives:
        description: Block devices to format and add. Removing a device from the list does not remove the drive.
        type: list
        elements: path
        default: []
      blockd_node_overwrite_serials:
        description: Serial numbers of those blockd_node_drives that may be formatted although they hold data.
        type: list
        elements: str
        default: []
      blockd_node_may_create_cluster:
        description: Create the cluster if no host of the group is a member. The playbook add_node turns this off.
        type: bool
        default: true
      blockd_node_key_file:
        description: Path of the key file for encrypted volumes on the controller. ansible-vault may have encrypted it.
        type: str
        default: ""
      blockd_node_vault_token:
        description: Token for the Vault or OpenBao server that the key file names. It is written to /etc/blockd/vault-token.
        type: str
        default: ""
        no_log: true
      blockd_node_hooks:
        description: Executables on the controller to install in /etc/blockd/hooks. Other hooks there are left alone.
        type: list
        elements: str
        default: []
