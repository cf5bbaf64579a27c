---
blockd_monitoring_cluster_host: "{{ groups['blockd'][0] }}"
blockd_monitoring_source_dir: /usr/share/blockd/monitoring
blockd_monitoring_cluster_label: ""
blockd_monitoring_docs_url: ""
blockd_monitoring_extra_ca: ""
blockd_monitoring_prometheus_config: /etc/prometheus/prometheus.yml
blockd_monitoring_prometheus_group: prometheus
blockd_monitoring_prometheus_service: prometheus
blockd_monitoring_grafana_provisioning_dir: /etc/grafana/provisioning
blockd_monitoring_grafana_dashboard_dir: /var/lib/grafana/dashboards/blockd
blockd_monitoring_grafana_service: grafana-server
