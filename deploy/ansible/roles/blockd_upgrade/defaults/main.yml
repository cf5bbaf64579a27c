---
blockd_upgrade_allow_interruption: false
blockd_upgrade_timeout: 600
blockd_upgrade_accepted_warnings: [CLUSTER_OVERCOMMITTED, DRIVE_GROWN, DRIVE_USAGE_HIGH]
