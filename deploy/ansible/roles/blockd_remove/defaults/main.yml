---
blockd_remove_timeout: 1d
blockd_remove_unreachable: false
