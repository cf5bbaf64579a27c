---
- name: Check the variables
  ansible.builtin.assert:
    that:
      - inventory_hostname in groups['blockd'] | default([])
      - blockd_node_name is match('[A-Za-z0-9._-]{1,128}$')
      - blockd_node_zone is match('[A-Za-z0-9._-]{0,128}$')
      - blockd_node_shards | string is match('(|auto|[1-9]|1[0-6])$')
      - blockd_node_address | length > 0
      - blockd_node_drives | reject('match', '/dev/') | list | length == 0
      - not (blockd_node_witness and blockd_node_drives | length > 0)
      - not (blockd_node_witness and inventory_hostname == groups['blockd'][0])
    quiet: true

- name: Find out whether the host is a member
  ansible.builtin.import_tasks: examine.yml

# Every host runs a metad, which may become the leader as soon as it has joined.
- name: Install the wrapping keys
  ansible.builtin.import_tasks: keys.yml
  when: blockd_node_key_file | length > 0 or blockd_node_vault_token | length > 0

# Any node may run a backup or a drill as soon as it has joined.
- name: Install the hooks for backups and restore tests
  ansible.builtin.import_tasks: hooks.yml
  when: blockd_node_hooks | length > 0 and not blockd_node_witness

- name: Create the cluster if there is none
  when: blockd_node_members | length == 0
  any_errors_fatal: true
  block:
    # A host that was not examined may be in a cluster already.
    - name: Make sure that there is no cluster
      ansible.builtin.assert:
        that:
          - blockd_node_may_create_cluster
          - groups['blockd'] | difference(blockd_node_examined) | length == 0
        fail_msg: >-
          Found no member of a cluster. To create one, run blockd.cluster.deploy while all hosts are reachable, and
          without --limit. To add a host to one, run blockd.cluster.add_node.
        quiet: true

    - name: Create the cluster
      blockd.cluster.member:
        cluster_name: "{{ blockd_node_cluster_name }}"
        name: "{{ blockd_node_name }}"
        address: "{{ blockd_node_address }}"
        storage_address: "{{ blockd_node_storage_address }}"
        zone: "{{ blockd_node_zone }}"
      when: inventory_hostname == blockd_node_sponsor

- name: Join the cluster
  when:
    - not (blockd_node_host.member and (blockd_node_host.has_node or blockd_node_witness))
    - blockd_node_members | length > 0 or inventory_hostname != blockd_node_sponsor
  block:
    - name: Create a token
      ansible.builtin.command: blockctl host add --ttl 30m --format json
      delegate_to: "{{ blockd_node_sponsor }}"
      register: blockd_node_token
      changed_when: false
      failed_when: false
      no_log: true

    # no_log would hide the reason as well.
    - name: Report why there is no token
      ansible.builtin.fail:
        msg: "{{ blockd_node_sponsor }} cannot create a token: {{ blockd_node_token.stderr }}"
      when: not ansible_check_mode and blockd_node_token.rc != 0

    - name: Join with the token
      blockd.cluster.member:
        token: "{{ 'not-created-in-check-mode' if ansible_check_mode else (blockd_node_token.stdout | from_json).token }}"
        name: "{{ blockd_node_name }}"
        address: "{{ blockd_node_address }}"
        storage_address: "{{ blockd_node_storage_address }}"
        zone: "{{ blockd_node_zone }}"
        witness: "{{ blockd_node_witness }}"
      # One at a time, so that the order of the inventory decides which hosts become voters.
      throttle: 1

# Joining creates the file, so check mode may not find it.
- name: Set the number of shards for the next start of blockd
  ansible.builtin.lineinfile:
    path: /etc/blockd/blockd.toml
    regexp: '^shards\s*='
    line: "shards = {{ blockd_node_shards | to_json if blockd_node_shards == 'auto' else blockd_node_shards }}"
  when:
    - blockd_node_shards | string | length > 0
    - not blockd_node_witness
    - not ansible_check_mode or (blockd_node_host.member and blockd_node_host.has_node)

- name: Keep the services running
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: started
    enabled: true
  loop: "{{ ['metad.service'] + ([] if blockd_node_witness else ['blockd.service']) }}"
  when: blockd_node_host.member and blockd_node_host.version | length > 0

- name: Add the drives
  blockd.cluster.drives:
    node: "{{ blockd_node_name }}"
    paths: "{{ blockd_node_drives }}"
    overwrite_serials: "{{ blockd_node_overwrite_serials }}"
  when: blockd_node_drives | length > 0
