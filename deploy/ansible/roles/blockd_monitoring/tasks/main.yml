---
- name: Set the webhook
  ansible.builtin.include_tasks: webhook.yml
  when: inventory_hostname == groups['blockd'][0] and blockd_monitoring_webhook_url is defined

- name: Configure Prometheus
  ansible.builtin.include_tasks: prometheus.yml
  when: "'blockd_prometheus' in group_names"

- name: Configure Grafana
  ansible.builtin.include_tasks: grafana.yml
  when: "'blockd_grafana' in group_names"
