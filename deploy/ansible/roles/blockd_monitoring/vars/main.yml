---
blockd_monitoring_cluster: "{{ blockd_monitoring_status.stdout | from_json }}"
blockd_monitoring_access: "{{ blockd_monitoring_dashboard.stdout | from_json }}"
blockd_monitoring_label: "{{ blockd_monitoring_cluster_label or blockd_monitoring_cluster.name }}"
blockd_monitoring_dir: "{{ blockd_monitoring_prometheus_config | dirname }}/blockd"
# Names of clusters need not be unique, so the id keeps one cluster from overwriting another's files.
blockd_monitoring_cluster_dir: "{{ blockd_monitoring_dir }}/{{ blockd_monitoring_cluster.cluster }}"
blockd_monitoring_token_name: prometheus-{{ inventory_hostname | regex_replace('[^A-Za-z0-9._-]', '-') }}
blockd_monitoring_discovery_urls: >-
  {{ (blockd_monitoring_access.urls | sort)[:3] | map('regex_replace', '/?$', '/prometheus/targets', count=1) }}
blockd_monitoring_client:
  tls_config:
    ca_file: "{{ blockd_monitoring_cluster_dir }}/ca.pem"
  authorization:
    # The service discovery of Prometheus 2.42 has no default for this.
    type: Bearer
    credentials_file: "{{ blockd_monitoring_cluster_dir }}/token"
blockd_monitoring_job_settings:
  job_name: blockd-{{ blockd_monitoring_label }}
  http_sd_configs: >-
    {%- set configs = [] -%}
    {%- for url in blockd_monitoring_discovery_urls -%}
    {%-   set _ = configs.append({'url': url} | combine(blockd_monitoring_client)) -%}
    {%- endfor -%}
    {{ configs }}
  relabel_configs:
    - target_label: cluster
      replacement: "{{ blockd_monitoring_label }}"
blockd_monitoring_statuses: "{{ blockd_monitoring_attempts.results | map(attribute='status', default=-1) }}"
