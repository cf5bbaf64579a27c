---
- name: Check the label
  ansible.builtin.assert:
    that: blockd_monitoring_cluster_label is match('[A-Za-z0-9._-]{0,128}$')
    quiet: true

- name: Examine the cluster
  delegate_to: "{{ blockd_monitoring_cluster_host }}"
  check_mode: false
  block:
    - name: Read the cluster's name
      ansible.builtin.command: blockctl status --format json
      register: blockd_monitoring_status
      changed_when: false
      # An unhealthy cluster needs monitoring too.
      failed_when: blockd_monitoring_status.stdout | default('') | length == 0

    - name: Read the addresses and the CA
      ansible.builtin.command: blockctl dashboard --format json
      register: blockd_monitoring_dashboard
      changed_when: false

    # The files come from the installed package, so that they match the daemons' metrics.
    - name: Read the rules
      ansible.builtin.slurp:
        src: "{{ blockd_monitoring_source_dir }}/rules.yml"
      register: blockd_monitoring_rules

    - name: Read the sample configuration
      ansible.builtin.slurp:
        src: "{{ blockd_monitoring_source_dir }}/prometheus.yml"
      register: blockd_monitoring_sample

- name: Create the directories
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    mode: "0755"
  loop:
    - "{{ blockd_monitoring_dir }}"
    - "{{ blockd_monitoring_cluster_dir }}"

# Prometheus notices a new CA or token without a reload.
- name: Install the CA
  ansible.builtin.copy:
    content: "{{ blockd_monitoring_access.ca_pem | trim }}\n{{ blockd_monitoring_extra_ca }}"
    dest: "{{ blockd_monitoring_client.tls_config.ca_file }}"
    mode: "0644"

- name: Provide a token
  ansible.builtin.import_tasks: token.yml

- name: Install the rules
  ansible.builtin.copy:
    content: >-
      {{ blockd_monitoring_rules.content | b64decode
         | replace('runbook_url: docs/', 'runbook_url: ' ~ (blockd_monitoring_docs_url or 'docs').rstrip('/') ~ '/') }}
    dest: "{{ blockd_monitoring_dir }}/rules.yml"
    mode: "0644"
    validate: promtool check rules %s
  notify: Reload Prometheus

- name: Add the rules and the scrape job to the configuration
  blockd.cluster.prometheus_config:
    path: "{{ blockd_monitoring_prometheus_config }}"
    rule_file: "{{ blockd_monitoring_dir }}/rules.yml"
    cluster_id: "{{ blockd_monitoring_cluster.cluster }}"
    # The detour through JSON avoids YAML anchors, whose names could clash with those in the file.
    job: >-
      {{ (blockd_monitoring_sample.content | b64decode | from_yaml).scrape_configs[0]
         | combine(blockd_monitoring_client, blockd_monitoring_job_settings)
         | to_json | from_json | to_nice_yaml(indent=2, sort_keys=false) }}
  notify: Reload Prometheus
