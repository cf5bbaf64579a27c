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
