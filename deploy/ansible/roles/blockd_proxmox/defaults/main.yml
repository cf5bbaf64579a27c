---
blockd_proxmox_storage: blockd
blockd_proxmox_options: {}
