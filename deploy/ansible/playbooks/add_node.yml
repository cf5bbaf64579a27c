---
# ansible-playbook blockd.cluster.add_node -e blockd_host=node08
- name: Find the cluster
  ansible.builtin.import_playbook: find_members.yml

- name: Add the host
  hosts: "{{ blockd_host | default([]) }}"
  become: true
  gather_facts: false
  roles:
    - blockd.cluster.blockd_package
    - role: blockd.cluster.blockd_node
      blockd_node_may_create_cluster: false
