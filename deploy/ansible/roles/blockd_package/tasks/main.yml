---
- name: Check the package and the host
  ansible.builtin.import_tasks: check.yml

- name: Report a member that has another version
  ansible.builtin.debug:
    msg: Keeping version {{ blockd_package_host.version }}. The playbook blockd.cluster.upgrade changes versions safely.
  when:
    - blockd_package_host.version not in ['', blockd_package_version]
    - blockd_package_host.member

- name: Install the package
  ansible.builtin.import_tasks: install.yml
  when:
    - blockd_package_host.version != blockd_package_version
    - not blockd_package_host.version or not blockd_package_host.member

# A member with another version gets the share package in the first run after its upgrade.
- name: Add the share package
  when:
    - blockd_package_share_file | length > 0
    - blockd_package_host.share_version | length == 0
    - blockd_package_host.version in ['', blockd_package_version] or not blockd_package_host.member
    - not blockd_node_witness | default(false) | bool
  block:
    - name: Prepare nfs-ganesha
      ansible.builtin.import_tasks: ganesha.yml

    - name: Copy and install the share package
      ansible.builtin.import_tasks: share.yml
