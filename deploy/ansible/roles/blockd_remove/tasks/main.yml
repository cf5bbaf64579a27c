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

- name: List the hosts
  ansible.builtin.command: blockctl host list --format json
  register: blockd_remove_nodes
  changed_when: false
  check_mode: false

- name: List the metadata servers
  ansible.builtin.command: blockctl host list --metadata --format json
  register: blockd_remove_metads
  changed_when: false
  check_mode: false

- name: Empty and stop the host
  when: blockd_remove_row | length > 0
  block:
    - name: Check that the host can be stopped
      ansible.builtin.command:
        argv: [blockctl, --format, json, host, ok-to-stop, "{{ blockd_remove_node }}"]
      register: blockd_remove_check
      changed_when: false
      check_mode: false
      # The drain will make a node dispensable that is not yet.
      failed_when: blockd_remove_check.stdout | length == 0

    - name: Check that no guest uses the host
      ansible.builtin.assert:
        that: (blockd_remove_check.stdout | from_json).attached | length == 0
        fail_msg: >-
          Volumes are attached on {{ blockd_remove_node }}: {{ (blockd_remove_check.stdout | from_json).attached | join(', ') }}.
          Migrate or stop their guests first.
        quiet: true

    - name: Move all copies to other hosts
      ansible.builtin.command:
        argv: [blockctl, host, drain, "{{ blockd_remove_node }}", "--wait={{ blockd_remove_timeout }}"]
      changed_when: true

    - name: Stop blockd
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: stopped
      loop: [blockd.socket, blockd.service]
      delegate_to: "{{ blockd_remove_host }}"
      when: not blockd_remove_unreachable | bool

    - name: Wait until the host is down
      ansible.builtin.command:
        argv: [blockctl, --format, json, host, show, "{{ blockd_remove_node }}"]
      register: blockd_remove_state
      until: blockd_remove_state.rc == 0 and not (blockd_remove_state.stdout | from_json).up
      retries: 60
      delay: 1
      changed_when: false
      when: not ansible_check_mode

- name: Remove the host and its metadata server
  ansible.builtin.command:
    argv: "{{ ['blockctl', 'host', 'remove', blockd_remove_node, '--yes'] }}"
  changed_when: true
  when: >-
    blockd_remove_row | length > 0
    or blockd_remove_node in (blockd_remove_metads.stdout | from_json).metads | map(attribute='name')

- name: Reset the host
  ansible.builtin.command: blockctl host reset --yes
  delegate_to: "{{ blockd_remove_host }}"
  changed_when: true
  when: not blockd_remove_unreachable | bool and blockd_remove_info.member
