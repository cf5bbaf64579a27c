---
# The first step of add_node and remove_node. It puts the members other than blockd_host into a group.
- name: Find the members of the cluster
  hosts: blockd
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Check blockd_host
      ansible.builtin.assert:
        that: blockd_host | default('') in groups['blockd']
        fail_msg: Name one host of the group blockd with -e blockd_host=NAME.
        quiet: true

    - name: Examine the hosts
      ansible.builtin.import_role:
        name: blockd.cluster.blockd_node
        tasks_from: examine

    - name: Check that another member is reachable
      ansible.builtin.assert:
        that: blockd_node_members | difference([blockd_host]) | length > 0
        fail_msg: No other reachable host of the group blockd is in a cluster. Do not use --limit with this playbook.
        quiet: true

    - name: Group the other members
      ansible.builtin.group_by:
        key: blockd_other_members
      changed_when: false
      when: inventory_hostname != blockd_host and blockd_node_host.member | default(false)
