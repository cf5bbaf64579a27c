---
- name: Look for a token
  ansible.builtin.stat:
    path: "{{ blockd_monitoring_client.authorization.credentials_file }}"
    get_checksum: false
  register: blockd_monitoring_token_file

- name: Read the token
  ansible.builtin.slurp:
    src: "{{ blockd_monitoring_client.authorization.credentials_file }}"
  register: blockd_monitoring_old_token
  when: blockd_monitoring_token_file.stat.exists
  no_log: true

# Without a token, this still shows whether the host can reach a metad.
- name: Try the token
  ansible.builtin.uri:
    url: "{{ item }}"
    ca_path: "{{ blockd_monitoring_client.tls_config.ca_file }}"
    headers:
      Authorization: Bearer {{ blockd_monitoring_old_token.content | default('') | b64decode | trim or 'none' }}
    use_proxy: false
    timeout: 10
  loop: "{{ blockd_monitoring_discovery_urls }}"
  register: blockd_monitoring_attempts
  check_mode: false
  failed_when: false
  no_log: true

# In check mode, the CA may not be installed yet.
- name: Check that a metadata server has responded
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} cannot get the targets from any of {{ blockd_monitoring_discovery_urls | join(', ') }}.
      Check the firewall and `blockctl dashboard`. {{ blockd_monitoring_attempts.results | map(attribute='msg') | unique | join(' ') }}
  when: not ansible_check_mode and blockd_monitoring_statuses | intersect([200, 401]) | length == 0

- name: Replace a token that does not work
  when: 200 not in blockd_monitoring_statuses
  block:
    - name: Create a read-only token
      ansible.builtin.command:
        argv: [blockctl, token, create, "{{ blockd_monitoring_token_name }}", --role=read-only, --replace, --format=json]
      delegate_to: "{{ blockd_monitoring_cluster_host }}"
      register: blockd_monitoring_new_token
      changed_when: true
      failed_when: false
      no_log: true

    # no_log would hide the reason as well.
    - name: Report why there is no token
      ansible.builtin.fail:
        msg: "{{ blockd_monitoring_cluster_host }} cannot create a token: {{ blockd_monitoring_new_token.stderr }}"
      when: not ansible_check_mode and blockd_monitoring_new_token.rc != 0

    - name: Install the token
      ansible.builtin.copy:
        content: "{{ 'not-created-in-check-mode' if ansible_check_mode else (blockd_monitoring_new_token.stdout | from_json).token }}\n"
        dest: "{{ blockd_monitoring_client.authorization.credentials_file }}"
        mode: "0600"
      diff: false
      no_log: true

- name: Let Prometheus read the token
  ansible.builtin.file:
    path: "{{ blockd_monitoring_client.authorization.credentials_file }}"
    group: "{{ blockd_monitoring_prometheus_group }}"
    mode: "0640"
  when: blockd_monitoring_token_file.stat.exists or not ansible_check_mode
