---
- name: Check the variables
  ansible.builtin.assert:
    that:
      - blockd_remove_host in groups['blockd']
      - blockd_remove_host != inventory_hostname
    quiet: true

- name: Examine the host that is to be removed
  blockd.cluster.info:
  delegate_to: "{{ blockd_remove_host }}"
  register: blockd_remove_info
  when: not blockd_remove_unreachable | bool

- name: List the nodes
  ansible.builtin.command: blockctl node list --format json
  register: blockd_remove_nodes
  changed_when: false
  check_mode: false

- name: List the metads
  ansible.builtin.command: blockctl node list --metads --format json
  register: blockd_remove_metads
  changed_when: false
  check_mode: false

- name: Empty and stop the node
  when: blockd_remove_row | length > 0
  block:
    - name: Check that the node can be stopped
      ansible.builtin.command:
        argv: [blockctl, --format, json, node, ok-to-stop, "{{ blockd_remove_node }}"]
      register: blockd_remove_check
      changed_when: false
      check_mode: false
      # The drain will make a node dispensable that is not yet.
      failed_when: blockd_remove_check.stdout | length == 0

    - name: Check that no guest uses the node
      ansible.builtin.assert:
        that: (blockd_remove_check.stdout | from_json).attached | length == 0
        fail_msg: >-
          Volumes are attached on {{ blockd_remove_node }}: {{ (blockd_remove_check.stdout | from_json).attached | join(', ') }}.
          Migrate or stop their guests first.
        quiet: true

    - name: Move all replicas to other nodes
      ansible.builtin.command:
        argv: [blockctl, node, drain, "{{ blockd_remove_node }}", "--wait={{ blockd_remove_timeout }}"]
      changed_when: true

    - name: Stop blockd
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: stopped
      loop: [blockd.socket, blockd.service]
      delegate_to: "{{ blockd_remove_host }}"
      when: not blockd_remove_unreachable | bool

    - name: Wait until the node is down
      ansible.builtin.command:
        argv: [blockctl, --format, json, node, show, "{{ blockd_remove_node }}"]
      register: blockd_remove_state
      until: blockd_remove_state.rc == 0 and not (blockd_remove_state.stdout | from_json).up
      retries: 60
      delay: 1
      changed_when: false
      when: not ansible_check_mode

- name: Remove the node and its metad
  ansible.builtin.command:
    argv: "{{ ['blockctl', 'node', 'remove', blockd_remove_node, '--yes'] }}"
  changed_when: true
  when: >-
    blockd_remove_row | length > 0
    or blockd_remove_node in (blockd_remove_metads.stdout | from_json).metads | map(attribute='name')

- name: Reset the host
  ansible.builtin.command: blockctl node reset --yes
  delegate_to: "{{ blockd_remove_host }}"
  changed_when: true
  when: not blockd_remove_unreachable | bool and blockd_remove_info.member
