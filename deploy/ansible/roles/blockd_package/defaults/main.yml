---
blockd_package_share_file: ""
blockd_package_debian_mirror: http://deb.debian.org/debian
