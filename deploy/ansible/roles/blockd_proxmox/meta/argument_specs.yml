---
argument_specs:
  main:
    short_description: Install the Proxmox VE plugin and add the storage
    description: The hosts must be members of the blockd cluster. Hosts without Proxmox VE are skipped.
    options:
      blockd_proxmox_package_file:
        description: Path of the package blockd-pve_VERSION_all.deb on the controller.
        type: path
        required: true
      blockd_proxmox_storage:
        description: ID of the storage in Proxmox VE.
        type: str
        default: blockd
      blockd_proxmox_options:
        description:
          - Options of `pvesm add`, such as `blockd-class`, `blockd-copies` or `nodes`. Other options keep their values.
          - The class and the project must exist. `blockd-project` and `blockd-prefix` cannot be changed later.
        type: dict
        default: {}
