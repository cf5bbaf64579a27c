---
blockd_package_version: "{{ (blockd_package_file | basename).split('_')[1] }}"
blockd_package_copy: /var/cache/apt/archives/{{ blockd_package_file | basename }}
blockd_package_share_copy: /var/cache/apt/archives/{{ blockd_package_share_file | basename }}
