---
- name: Upgrade one host at a time
  hosts: blockd
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  roles:
    - blockd.cluster.blockd_upgrade
