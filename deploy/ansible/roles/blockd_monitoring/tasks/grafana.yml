---
- name: Read the dashboard
  ansible.builtin.slurp:
    src: "{{ blockd_monitoring_source_dir }}/grafana-dashboard.json"
  delegate_to: "{{ blockd_monitoring_cluster_host }}"
  register: blockd_monitoring_grafana_json

- name: Create the directory of the dashboard
  ansible.builtin.file:
    path: "{{ blockd_monitoring_grafana_dashboard_dir }}"
    state: directory
    mode: "0755"

# Grafana notices a new version of this file without a restart.
- name: Install the dashboard
  ansible.builtin.copy:
    content: "{{ blockd_monitoring_grafana_json.content | b64decode }}"
    dest: "{{ blockd_monitoring_grafana_dashboard_dir }}/blockd.json"
    mode: "0644"

- name: Make Grafana load the directory
  ansible.builtin.copy:
    content: |
      apiVersion: 1
      providers:
        - name: blockd
          type: file
          options:
            path: {{ blockd_monitoring_grafana_dashboard_dir | to_json }}
    dest: "{{ blockd_monitoring_grafana_provisioning_dir }}/dashboards/blockd.yml"
    mode: "0644"
  notify: Restart Grafana
