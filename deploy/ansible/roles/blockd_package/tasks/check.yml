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

# The share package depends on the same version of blockd, so an upgrade without it would remove it.
- name: Check the file of the share package
  ansible.builtin.assert:
    that:
      - blockd_package_share_file | basename == blockd_package_file | basename | regex_replace('^blockd', 'blockd-share')
      - blockd_package_share_file is file
    fail_msg: >-
      blockd_package_share_file must be a file on the controller that is named blockd-share_VERSION_ARCHITECTURE.deb,
      with the version of blockd_package_file. A host that has the package blockd-share cannot be upgraded without it.
    quiet: true
  when: >-
    blockd_package_share_file | length > 0
    or blockd_package_host.share_version | length > 0 and blockd_package_host.version != blockd_package_version
