---
# The groups blockd_prometheus and blockd_grafana are optional.
- name: Set up Prometheus, Grafana and the webhook
  hosts: blockd,blockd_prometheus,blockd_grafana
  become: true
  gather_facts: false
  roles:
    - blockd.cluster.blockd_monitoring
