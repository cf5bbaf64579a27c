# A Prometheus configuration for one blockd cluster. Use it as it is, or copy its entries into your own. Relative paths
# start at the directory of the configuration file. docs/guides/monitoring.md explains each step.

global:
  evaluation_interval: 15s

rule_files:
  - blockd/rules.yml

scrape_configs:
  # For a second cluster, repeat this job under another name.
  - job_name: blockd
    # The rules expect several samples per minute.
    scrape_interval: 15s
    scheme: https
    tls_config:
      ca_file: blockd/ca.pem
    authorization:
      credentials_file: blockd/token

    # Each metad lists all daemons, and Prometheus merges the lists. With three of them, discovery also works if
    # Prometheus starts while a metad is down. Keep `type`, for which Prometheus 2.42 has no default here.
    http_sd_configs:
      - url: https://10.0.0.1:7443/prometheus/targets
        tls_config: {ca_file: blockd/ca.pem}
        authorization: {type: Bearer, credentials_file: blockd/token}
      - url: https://10.0.0.2:7443/prometheus/targets
        tls_config: {ca_file: blockd/ca.pem}
        authorization: {type: Bearer, credentials_file: blockd/token}
      - url: https://10.0.0.3:7443/prometheus/targets
        tls_config: {ca_file: blockd/ca.pem}
        authorization: {type: Bearer, credentials_file: blockd/token}

    metric_relabel_configs:
      # blockd_build_info repeats the target's label `daemon`, which Prometheus would keep under this name.
      - action: labeldrop
        regex: exported_daemon
