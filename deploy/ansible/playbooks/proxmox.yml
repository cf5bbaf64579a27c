---
# Hosts of the group blockd that do not run Proxmox VE, such as a witness, are left alone.
- name: Install the Proxmox VE plugin and add the storage
  hosts: blockd
  become: true
  gather_facts: false
  roles:
    - blockd.cluster.blockd_proxmox
