---
- name: Check the package file
  ansible.builtin.assert:
    that:
      - blockd_package_file | basename is match('blockd_[0-9][^_]*_[a-z0-9]+[.]deb$')
      - blockd_package_file is file
    fail_msg: blockd_package_file must be a file on the controller that is named blockd_VERSION_ARCHITECTURE.deb.
    quiet: true

- name: Examine the host
  blockd.cluster.info:
  register: blockd_package_host
