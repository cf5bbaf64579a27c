---
- name: Copy the share package
  ansible.builtin.copy:
    src: "{{ blockd_package_share_file }}"
    dest: "{{ blockd_package_share_copy }}"
    mode: "0644"

# The module apt checks the dependencies of each file alone, and so cannot replace two packages that need each other.
- name: Install the share package
  ansible.builtin.command:
    argv: >-
      {{ ['apt-get', 'install', '--yes', '--no-remove', '-o', 'DPkg::Lock::Timeout=60',
          '-o', 'DPkg::Options::=--force-confold', blockd_package_share_copy] + blockd_package_companions | default([]) }}
  environment:
    DEBIAN_FRONTEND: noninteractive
  changed_when: true
