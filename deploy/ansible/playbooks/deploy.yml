---
- name: Install blockd, form the cluster and add the drives
  hosts: blockd
  become: true
  gather_facts: false
  roles:
    - blockd.cluster.blockd_package
    - blockd.cluster.blockd_node
