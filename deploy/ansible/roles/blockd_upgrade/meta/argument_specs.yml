---
argument_specs:
  main:
    short_description: Upgrade one host to blockd_package_file while the cluster keeps running
    description: "The play must have `serial: 1`."
    options:
      blockd_package_file:
        description: Path of the new package on the controller.
        type: path
        required: true
      blockd_upgrade_allow_interruption:
        description: Do not ask `host ok-to-stop`, which never agrees in a cluster with fewer than three hosts.
        type: bool
        default: false
      blockd_upgrade_timeout:
        description: Seconds to wait for the cluster to be healthy, before and after each host.
        type: int
        default: 600
      blockd_upgrade_accepted_warnings:
        description: Health codes that do not stop the upgrade while they are only warnings.
        type: list
        elements: str
        default: [CLUSTER_OVERCOMMITTED, DRIVE_GROWN, DRIVE_USAGE_HIGH]
