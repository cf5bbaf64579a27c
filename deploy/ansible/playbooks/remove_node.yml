---
# ansible-playbook blockd.cluster.remove_node -e blockd_host=node08
- name: Find the cluster
  ansible.builtin.import_playbook: find_members.yml

- name: Remove the host
  hosts: blockd_other_members[0]
  become: true
  gather_facts: false
  roles:
    - role: blockd.cluster.blockd_remove
      blockd_remove_host: "{{ blockd_host }}"
