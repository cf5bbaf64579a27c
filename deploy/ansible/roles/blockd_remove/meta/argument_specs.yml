---
argument_specs:
  main:
    short_description: Move all data off a host, remove it from the cluster and reset it
    description: Apply the role to one member that stays in the cluster.
    options:
      blockd_remove_host:
        description: Inventory name of the host to remove.
        type: str
        required: true
      blockd_remove_timeout:
        description: How long the drain may take, such as 30m or 2h.
        type: str
        default: 1d
      blockd_remove_unreachable:
        description: The host is gone for good. Remove it from the cluster without connecting to it.
        type: bool
        default: false
