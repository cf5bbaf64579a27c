---
- name: Reload Prometheus
  ansible.builtin.systemd_service:
    name: "{{ blockd_monitoring_prometheus_service }}"
    state: reloaded
  when: blockd_monitoring_prometheus_service | length > 0

- name: Restart Grafana
  ansible.builtin.systemd_service:
    name: "{{ blockd_monitoring_grafana_service }}"
    state: restarted
  when: blockd_monitoring_grafana_service | length > 0
