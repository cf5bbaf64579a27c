---
argument_specs:
  main:
    short_description: Connect a blockd cluster to Prometheus, Grafana and a webhook
    description:
      - Configures Prometheus on the hosts of the group blockd_prometheus, and Grafana on those of blockd_grafana.
      - Both programs must be installed already.
    options:
      blockd_monitoring_cluster_host:
        description: Host of the cluster on which to run blockctl. The default is the first of the group blockd.
        type: str
      blockd_monitoring_source_dir:
        description: Directory on that host with the rules, the sample configuration and the Grafana dashboard.
        type: path
        default: /usr/share/blockd/monitoring
      blockd_monitoring_cluster_label:
        description: Value of the label `cluster` in Prometheus. If it is empty, the cluster's name is used.
        type: str
        default: ""
      blockd_monitoring_docs_url:
        description: URL of a copy of blockd's directory `docs`. It makes the alerts' runbook links absolute.
        type: str
        default: ""
      blockd_monitoring_extra_ca:
        description: Further authorities in PEM encoding, for metadata servers that have a `web_certificate`.
        type: str
        default: ""
      blockd_monitoring_prometheus_config:
        description: Prometheus's configuration file. The role's files go into the directory `blockd` beside it.
        type: path
        default: /etc/prometheus/prometheus.yml
      blockd_monitoring_prometheus_group:
        description: Group that may read the token.
        type: str
        default: prometheus
      blockd_monitoring_prometheus_service:
        description: The systemd service to reload after a change. If it is empty, none is.
        type: str
        default: prometheus
      blockd_monitoring_grafana_provisioning_dir:
        description: Grafana's provisioning directory.
        type: path
        default: /etc/grafana/provisioning
      blockd_monitoring_grafana_dashboard_dir:
        description: Directory for the dashboard.
        type: path
        default: /var/lib/grafana/dashboards/blockd
      blockd_monitoring_grafana_service:
        description: The systemd service to restart when the dashboard is first added. If it is empty, none is.
        type: str
        default: grafana-server
      blockd_monitoring_webhook_url:
        description: URL for health changes. An empty one removes the webhook. Without the variable, it is left as it is.
        type: str
        no_log: true
